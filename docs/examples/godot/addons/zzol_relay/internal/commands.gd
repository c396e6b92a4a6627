extends RefCounted
# Sends commands in order, and ends each with its reply or an error.

# The hub hasn't answered one of the addon's own commands, so the connection's state is unknown.
signal stalled

const Command = preload("command.gd")
const Socket = preload("socket.gd")

# Waiting commands are sent together, so stay below the burst of 20 that a hub allows by default.
const MAX_WAITING = 16
const MAX_UNANSWERED = 512

# Null until the hub has accepted the connection.
var _socket: Socket
var _timeout := 0.0
var _last_id := 0
var _waiting: Array[Command] = []
var _unanswered: Dictionary[int, Command] = {}


# Sends one of the addon's own commands. If the connection ends first, on_reply isn't called.
func send(
	socket: Socket, name: String, fields: Dictionary, timeout: float, on_reply: Callable
) -> void:
	var command := _create(name, fields)
	command.finished.connect(on_reply)
	command.deadline.start(timeout if socket.send(command.text) else 0.0)
	_unanswered[command.id] = command


# Queues one of the game's commands. It never finishes before this method returns.
func submit(
	name: String, fields: Dictionary, subscription: RelaySubscription, timeout: float
) -> Command:
	var command := _create(name, fields)
	command.is_from_game = true
	command.subscription = subscription
	command.deadline.start(timeout)
	_timeout = timeout
	_waiting.append(command)
	flush()
	if _waiting.size() > MAX_WAITING and command in _waiting:
		command.deadline.start(0.0)
	return command


func resume(socket: Socket) -> void:
	_socket = socket


func flush() -> void:
	if _socket == null:
		return
	for command: Command in _waiting.duplicate():
		var has_channel := command.subscription == null or command.subscription.active
		if not has_channel or command.deadline.has_passed():
			continue
		if _unanswered.size() >= MAX_UNANSWERED or not _socket.is_open():
			return
		if _socket.send(command.text):
			_waiting.erase(command)
			_unanswered[command.id] = command
			command.deadline.start(_timeout)
		else:
			command.deadline.start(0.0)


func receive(message: Dictionary) -> void:
	var id: int = message.id
	var command: Command = _unanswered.get(id)
	if command != null:
		_unanswered.erase(id)
		command.finish_with(message)


# The game's code resumes inside these loops and may end any command, so check each one again.
func expire() -> void:
	for command: Command in _waiting.duplicate():
		if command not in _waiting:
			continue
		if command.subscription != null and command.subscription._has_ended:
			_waiting.erase(command)
			command.fail_unsent("the subscription has ended", false)
		elif command.deadline.has_passed():
			_waiting.erase(command)
			command.fail_unsent("the connection or the subscription isn't ready", true)
	for command: Command in _unanswered.values():
		if command.deadline.has_passed() and _unanswered.erase(command.id):
			if command.is_from_game:
				command.fail_unanswered()
			else:
				stalled.emit()


# Stops sending, and returns the game's commands that can no longer get a reply.
func suspend() -> Array[Command]:
	var lost: Array[Command] = []
	for command: Command in _unanswered.values():
		if command.is_from_game:
			lost.append(command)
	_unanswered.clear()
	_socket = null
	return lost


func take_waiting() -> Array[Command]:
	var waiting := _waiting
	_waiting = []
	return waiting


func _create(name: String, fields: Dictionary) -> Command:
	_last_id += 1
	return Command.new(_last_id, name, fields)
