class_name RelayReply
extends RefCounted
## The result of a command, or the reason why it failed.
##
## [codeblock]
## var reply: RelayReply = await room.publish({"move": "roll"})
## if not reply.ok:
##     print(reply.message)
## [/codeblock]

## The command never left this device, so it had no effect.
const NOT_SENT = -1
## The command was sent, but no reply came. It may have taken effect.
const NO_REPLY = -2

## Whether the command succeeded.
var ok: bool:
	get:
		return code == 0
## The result of [method RelayClient.call_rpc] or [method RelaySubscription.presence].
var data: Variant
## 0 on success. Otherwise the hub's error code, [constant NOT_SENT] or [constant NO_REPLY].
var code := 0
## The error message, such as the text with which your backend refused a move.
var message := ""
## Whether the failed command had no effect and may succeed if you repeat it.
var temporary := false

var _result := {}


static func _success(result: Dictionary) -> RelayReply:
	var reply := RelayReply.new()
	reply._result = result
	reply.data = result.get("data", result.get("presence"))
	return reply


static func _failure(error_code: int, error_message: String, is_temporary: bool) -> RelayReply:
	var reply := RelayReply.new()
	reply.code = error_code
	reply.message = error_message
	reply.temporary = is_temporary
	return reply
