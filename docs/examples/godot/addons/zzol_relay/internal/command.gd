extends RefCounted
# A command that is waiting to be sent, or for its reply.

signal finished(reply: RelayReply)

const Deadline = preload("deadline.gd")
const Socket = preload("socket.gd")

var id: int
var name: String
var text: String
var deadline := Deadline.new()
# Whether the game awaits the reply, unlike that of the addon's own commands.
var is_from_game := false
# The subscription that must be active before the command is sent, if any.
var subscription: RelaySubscription


func _init(command_id: int, command_name: String, fields: Dictionary) -> void:
	id = command_id
	name = command_name
	# Encode at once, because the game may change its data while the command waits.
	text = Socket.encode({"id": id, name: fields})


func finish_with(message: Dictionary) -> void:
	if message.has("error"):
		var error: Dictionary = message.error
		var code: int = error.code
		var reason: String = error.get("message", "")
		var temporary: bool = error.get("temporary", false)
		finished.emit(RelayReply._failure(code, reason, temporary))
	else:
		var result: Dictionary = message.get(name, {})
		finished.emit(RelayReply._success(result))


func fail_unsent(reason: String, temporary: bool) -> void:
	finished.emit(RelayReply._failure(RelayReply.NOT_SENT, "not sent: " + reason, temporary))


func fail_unanswered() -> void:
	var reason := "no reply came, so the command may or may not have taken effect"
	finished.emit(RelayReply._failure(RelayReply.NO_REPLY, reason, false))
