class_name RelayClient
extends Node
## A connection to a zzol_relay hub.
##
## The client reconnects, refreshes its token and recovers missed events by itself, even while the
## scene tree is paused. Use it only from the main thread.
## [codeblock]
## $Relay.url = "wss://game.example/connection/websocket"
## $Relay.get_token = fetch_token
## var room := $Relay.subscribe("room:ABCD") as RelaySubscription
## room.subscribed.connect(func(recovered, state): if not recovered: show_state(state))
## room.published.connect(func(type, data): apply(type, data))
## $Relay.open()
## var reply: RelayReply = await room.publish({"move": "roll"})
## [/codeblock]

## Emitted each time the hub accepts the connection, with any data from your backend.
signal connected(data: Variant)
## Emitted when the connection was lost or an attempt failed, and the client will try again.
## [param code] is the hub's close code or error code, or 0 if the hub gave none.
signal reconnecting(code: int, reason: String)
## Emitted when the client has stopped, for example because the user is banned (code 3503) or the
## game called [method close] (code 0).
signal closed(code: int, reason: String)
## Emitted when the server subscribes the client to a new channel. Connect to the subscription's
## signals in your handler, because its [signal RelaySubscription.subscribed] follows at once.
signal server_subscribed(subscription: RelaySubscription)

## The states of the connection.
enum State {
	CLOSED,  ## Not connected, and not trying to connect.
	CONNECTING,  ## Connecting, or waiting for the next attempt.
	CONNECTED,  ## The hub has accepted the connection.
}

const _Attempts = preload("internal/attempts.gd")
const _Command = preload("internal/command.gd")
const _Commands = preload("internal/commands.gd")
const _Deadline = preload("internal/deadline.gd")
const _Socket = preload("internal/socket.gd")
const _CLOSE_TOO_BIG = 1009
const _CLOSE_STALE = 3502
const _MAX_REMEMBERED_CHANNELS = 128

## The hub's address, which starts with [code]ws://[/code] or [code]wss://[/code].
@export var url := ""
## How long to wait for a token, a connection, a reply or an overdue ping. Keep it above the hub's
## [code]command_timeout[/code].
@export_range(1.0, 120.0, 0.5, "or_greater", "suffix:s") var timeout := 15.0
## The size of the largest message that the hub may send, usually a snapshot.
@export_range(65536, 67108864, 1, "suffix:bytes") var max_message_size := 4 * 1024 * 1024

## Returns a token, and may use [code]await[/code]. The client calls it for every attempt to
## connect, and before the token expires. Return an empty string if the request failed, and the
## client tries again. If the user has logged out, call [method reset].
## [br][br]Add the [HTTPRequest] as a child of this node, so that it runs while the game is paused.
## The callable's object must live as long as this node.
var get_token: Callable
## Data for your backend's [code]connect[/code] endpoint, if you don't use tokens.
var connect_data: Variant
## Lets the client trust your own certificate authority. A web export ignores it.
var tls_options: TLSOptions
## The state of the connection. Read-only.
var state := State.CLOSED
## The hub's ID for the latest connection. Read-only.
var client_id := ""

var _socket: _Socket
# Holds the token from when the socket starts to open until the connect command is sent.
var _unsent_token: Variant
var _ping_seconds := 0.0
var _attempts := _Attempts.new()
var _commands := _Commands.new()
var _silence := _Deadline.new()
var _subscriptions: Dictionary[String, RelaySubscription] = {}
# The positions of channels that have no subscription yet, oldest first.
var _unclaimed: Dictionary[String, Dictionary] = {}
# The backoff of channels whose subscription the hub has ended, oldest first.
var _backoffs: Dictionary[String, _Attempts] = {}


func _init() -> void:
	process_mode = Node.PROCESS_MODE_ALWAYS
	_attempts.token_fetched.connect(_on_token_fetched)
	_attempts.token_failed.connect(_on_token_failed)
	_attempts.start_now()
	_commands.stalled.connect(_reconnect.bind(0, "the hub didn't reply"))


func _process(_delta: float) -> void:
	if _socket != null:
		_poll_socket()
	_commands.expire()
	# A handler may have removed the client from the tree, for example by changing the scene.
	if state == State.CLOSED or not is_inside_tree():
		return
	_attempts.poll(get_token, timeout)
	for subscription: RelaySubscription in _subscriptions.values():
		if state == State.CONNECTED:
			subscription._attempts.poll(subscription.get_token, timeout)
	_commands.flush()


func _notification(what: int) -> void:
	match what:
		NOTIFICATION_APPLICATION_RESUMED:
			if state == State.CONNECTING and _socket == null:
				_attempts.start_now()
		NOTIFICATION_EXIT_TREE:
			# Nothing runs outside the tree, so end all waits. Connect again on returning to it.
			if state != State.CLOSED:
				var lost := _disconnect(State.CONNECTING)
				_attempts.start_now()
				_fail(lost, _commands.take_waiting())
		NOTIFICATION_PREDELETE:
			for subscription: RelaySubscription in _subscriptions.values():
				subscription._has_ended = true


## Starts connecting. After [method close], the subscriptions continue where they stopped.
## If the client has just stopped by itself, it first waits as it does between attempts.
func open() -> void:
	if state == State.CLOSED:
		state = State.CONNECTING


## Disconnects until you call [method open] again. Commands in progress fail.
func close() -> void:
	if state != State.CLOSED:
		_stop(0, "closed by the game")
		# Unless a handler has already reopened it, the next open() needn't wait.
		if state == State.CLOSED:
			_attempts.start_now()


## Disconnects, ends all subscriptions and forgets all positions. Call it when the user logs out,
## so that the next user doesn't continue where this one stopped.
func reset() -> void:
	var subscriptions := _subscriptions.values()
	close()
	_unclaimed.clear()
	for subscription: RelaySubscription in subscriptions:
		subscription.unsubscribe()


## Subscribes to [param channel] as soon as the client is connected. Set the subscription's
## properties and connect to its signals right after this call.
## [br][br]This ends the game's earlier subscription to the channel, so that a new scene receives a
## new snapshot. If the server has subscribed the client, it returns that subscription instead.
## If the hub has just ended a subscription to the channel, the new one waits for the backoff.
func subscribe(channel: String) -> RelaySubscription:
	var earlier := get_subscription(channel)
	if earlier != null and not earlier.server_side:
		earlier.unsubscribe()
	var subscription := get_subscription(channel)
	if subscription == null:
		subscription = _add_subscription(channel)
	subscription._is_wanted_by_game = true
	return subscription


## Returns the subscription to [param channel], or [code]null[/code].
func get_subscription(channel: String) -> RelaySubscription:
	return _subscriptions.get(channel)


## Calls a method of your backend, as soon as the client is connected. Use [code]await[/code] to
## get the reply. A command is never sent twice.
## [br][br][b]Note:[/b] [method Node.rpc] belongs to Godot's own multiplayer API.
func call_rpc(method: String, data: Variant = null) -> RelayReply:
	return await _request("rpc", {"method": method, "data": data}, null)


## Sends [param data] to the hub's [code]send[/code] callback, which doesn't reply. Returns
## [code]false[/code] if the message was dropped, as it is while the client isn't connected.
func send(data: Variant) -> bool:
	return state == State.CONNECTED and _socket.send(_Socket.encode({"send": {"data": data}}))


## Returns each channel's [member RelaySubscription.position], which you can store as JSON. Store
## the positions together with the state that the events have produced.
func save_positions() -> Dictionary:
	var positions := _unclaimed.duplicate(true)
	for channel in _subscriptions:
		positions[channel] = _subscriptions[channel].position
	return positions


## Makes new subscriptions, including the server's, continue from the result of
## [method save_positions]. Call it before [method subscribe] and [method open].
func restore_positions(positions: Dictionary) -> void:
	for channel: String in positions:
		_remember(_unclaimed, channel, RelaySubscription._checked_position(positions[channel]))


func _request(command: String, fields: Dictionary, subscription: RelaySubscription) -> RelayReply:
	if state == State.CLOSED or not is_inside_tree():
		return RelayReply._failure(RelayReply.NOT_SENT, "not sent: the client isn't open", false)
	return await _commands.submit(command, fields, subscription, timeout).finished


# The reply may contain a large snapshot, so allow it as much time as the next ping.
func _send(command: String, fields: Dictionary, on_reply: Callable) -> void:
	_commands.send(_socket, command, fields, _ping_seconds + timeout, on_reply)


func _on_token_fetched(token: String) -> void:
	if state == State.CONNECTED:
		_send("refresh", {"token": token}, _on_refresh_reply)
		return
	if not url.begins_with("ws://") and not url.begins_with("wss://"):
		var reason := "RelayClient.url must start with ws:// or wss://"
		push_error(reason)
		_stop(0, reason)
		return
	_socket = _Socket.new(max_message_size)
	_unsent_token = token
	_ping_seconds = 0.0
	_silence.start(timeout)
	if _socket.peer.connect_to_url(url, tls_options) != OK:
		_reconnect(0, "the hub can't be reached")


func _on_token_failed(reason: String) -> void:
	if state == State.CONNECTED:
		_attempts.retry_later()
	else:
		_reconnect(0, reason)


func _poll_socket() -> void:
	var socket := _socket
	socket.peer.poll()
	if socket.peer.get_ready_state() == WebSocketPeer.STATE_CLOSED:
		_on_socket_closed(socket.peer.get_close_code(), socket.peer.get_close_reason())
		return
	# Check before reading: after a long suspension, old messages don't prove that the hub is there.
	if _silence.has_passed():
		_reconnect(0, "the hub is silent")
		return
	if not socket.is_open():
		return
	if _unsent_token != null:
		_send_connect()
	var lines := socket.receive()
	for line in lines:
		_receive(line)
		# A handler may have closed the client.
		if socket != _socket:
			return
	if socket.may_have_overflowed:
		_reconnect(0, "more than max_message_size arrived in one frame")
	elif not lines.is_empty():
		_silence.start(_ping_seconds + timeout)


func _send_connect() -> void:
	var channels := {}
	for channel in _unclaimed:
		channels[channel] = _recovery_fields(channel)
	for channel in _subscriptions:
		var subscription := _subscriptions[channel]
		if subscription.server_side or not subscription.position.is_empty():
			channels[channel] = _recovery_fields(channel)
	var fields := {"token": _unsent_token, "name": "godot", "subs": channels}
	if connect_data != null:
		fields.data = connect_data
	_unsent_token = null
	_silence.start(timeout)
	_send("connect", fields, _on_connect_reply.bind(channels))


func _receive(line: String) -> void:
	var json := JSON.new()
	if json.parse(line) != OK or json.data is not Dictionary:
		# The line may be any channel's event. Skipping it would hide a gap, and recovery would
		# bring it back, so start all channels over.
		for subscription: RelaySubscription in _subscriptions.values():
			subscription._position = {}
		_unclaimed.clear()
		_reconnect(0, "Godot can't parse a message from the hub")
		return
	var message: Dictionary = json.data
	if message.is_empty():
		_socket.send("{}")
	elif message.has("id"):
		_commands.receive(message)
	elif message.has("push"):
		var push: Dictionary = message.push
		_on_push(push)


func _on_push(push: Dictionary) -> void:
	var channel: String = push.get("channel", "")
	var subscription := get_subscription(channel)
	if push.has("subscribe"):
		var result: Dictionary = push.subscribe
		_start_server_subscription(channel, result)
	elif subscription != null:
		subscription._on_push(push)


func _on_connect_reply(reply: RelayReply, requested: Dictionary) -> void:
	if not reply.ok:
		if reply.temporary:
			_reconnect(reply.code, reply.message)
		else:
			_stop(reply.code, reply.message)
		return
	var socket := _socket
	var results: Dictionary = reply._result.get("subs", {})
	state = State.CONNECTED
	client_id = reply._result.client
	_ping_seconds = reply._result.get("ping", INF)
	_attempts.on_started(reply._result)
	_commands.resume(socket)
	for subscription: RelaySubscription in _subscriptions.values():
		if not subscription.server_side:
			subscription._attempts.start_now()
	connected.emit(reply.data)
	# After each signal, check that its handlers haven't closed the client.
	for channel: String in _subscriptions.keys():
		if socket == _socket and not results.has(channel):
			_drop_server_subscription(channel)
	for channel: String in results:
		if socket != _socket:
			return
		var result: Dictionary = results[channel]
		if result.get("recovered", false) and requested.get(channel) != _recovery_fields(channel):
			# The hub has continued from a position that the game has since dropped or replaced.
			_reconnect(0, "a position changed while the client was connecting")
		else:
			_start_server_subscription(channel, result)


func _recovery_fields(channel: String) -> Dictionary:
	var subscription := get_subscription(channel)
	var position: Dictionary = subscription.position if subscription else _unclaimed.get(channel, {})
	return RelaySubscription._recovery_fields(position)


# If no refresh succeeds, the hub closes the connection when its token expires.
func _on_refresh_reply(reply: RelayReply) -> void:
	if reply.ok:
		_attempts.reset_backoff()
		_attempts.refresh_in_time(reply._result)
	else:
		_attempts.retry_later()


func _add_subscription(channel: String) -> RelaySubscription:
	var attempts: _Attempts = _backoffs.get(channel)
	_backoffs.erase(channel)
	if attempts == null:
		attempts = _Attempts.new()
		attempts.start_now()
	var subscription := RelaySubscription.new(self, channel, attempts)
	subscription.position = _unclaimed.get(channel, {})
	_unclaimed.erase(channel)
	_subscriptions[channel] = subscription
	return subscription


func _start_server_subscription(channel: String, result: Dictionary) -> void:
	var socket := _socket
	var is_new := not _subscriptions.has(channel)
	var subscription := _add_subscription(channel) if is_new else _subscriptions[channel]
	subscription.server_side = true
	subscription._is_requested = true
	if is_new:
		server_subscribed.emit(subscription)
	if socket == _socket and not subscription._has_ended:
		subscription._start(result)


func _drop_server_subscription(channel: String) -> void:
	var subscription := get_subscription(channel)
	if subscription == null or not subscription.server_side:
		return
	# A snapshot that is too large for the connect reply arrives later. The connection may end
	# before then, and the hub only renews its backend's subscriptions if the client names them.
	if not subscription._is_wanted_by_game:
		_remember(_unclaimed, channel, {})
	subscription._retry(0, "the server didn't renew the subscription")


func _remember(channels: Dictionary, channel: String, value: Variant) -> void:
	channels[channel] = value
	if channels.size() > _MAX_REMEMBERED_CHANNELS:
		channels.erase(channels.keys()[0])


func _leave(channel: String) -> void:
	_send("unsubscribe", {"channel": channel}, _on_unsubscribe_reply.bind(channel))


func _on_unsubscribe_reply(reply: RelayReply, channel: String) -> void:
	if reply.ok:
		# The command has also ended any subscription that the server made just before it arrived.
		_drop_server_subscription(channel)
	else:
		_reconnect(reply.code, reply.message)


func _on_socket_closed(code: int, reason: String) -> void:
	var is_final := code == _CLOSE_TOO_BIG or (code >= 3500 and code < 4000) or code >= 4500
	# The client sends its connect command at once, unless the game or the network is suspended.
	var was_delayed := code == _CLOSE_STALE and state != State.CONNECTED
	if is_final and not was_delayed:
		_stop(code, reason)
	else:
		_reconnect(maxi(code, 0), reason if reason != "" else "no connection to the hub")


func _reconnect(code: int, reason: String) -> void:
	var lost := _disconnect(State.CONNECTING)
	_attempts.retry_later()
	reconnecting.emit(code, reason)
	_fail(lost, [])


func _stop(code: int, reason: String) -> void:
	var lost := _disconnect(State.CLOSED)
	var waiting := _commands.take_waiting()
	# The attempt only runs if the game calls open().
	_attempts.retry_later()
	closed.emit(code, reason)
	_fail(lost, waiting)


# Runs none of the game's code. Returns the commands that were sent but not answered.
func _disconnect(new_state: State) -> Array[_Command]:
	state = new_state
	if _socket != null:
		_socket.peer.close()
		_socket = null
	_attempts.on_stopped()
	for subscription: RelaySubscription in _subscriptions.values():
		subscription._stop()
	return _commands.suspend()


func _fail(lost: Array[_Command], waiting: Array[_Command]) -> void:
	for command in lost:
		command.fail_unanswered()
	for command in waiting:
		command.fail_unsent("the client isn't open", false)
