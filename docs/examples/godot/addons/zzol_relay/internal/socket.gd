extends RefCounted
# One WebSocket connection that carries lines of JSON.

const MAX_QUEUED_MESSAGES = 16384
const OUTBOUND_BUFFER_BYTES = 1024 * 1024

var peer := WebSocketPeer.new()
# Whether messages may be missing after those that receive() has returned.
var may_have_overflowed := false

var _max_message_size: int


static func encode(message: Dictionary) -> String:
	var text := JSON.stringify(message, "", false, true)
	# Godot writes a vertical tab as \v and leaves most control characters unescaped, but JSON
	# allows neither. Splitting at the escaped backslashes leaves only real escapes in each part.
	var parts := text.split("\\\\")
	for index in parts.size():
		parts[index] = parts[index].replace("\\v", "\\u000b")
	text = "\\\\".join(parts)
	for code in range(1, 32):
		text = text.replace(char(code), "\\u%04x" % code)
	return text


func _init(max_message_size: int) -> void:
	_max_message_size = max_message_size
	peer.inbound_buffer_size = 2 * max_message_size
	peer.outbound_buffer_size = OUTBOUND_BUFFER_BYTES
	peer.max_queued_packets = MAX_QUEUED_MESSAGES


func is_open() -> bool:
	return peer.get_ready_state() == WebSocketPeer.STATE_OPEN


func send(text: String) -> bool:
	return is_open() and peer.send_text(text) == OK


# In a browser, messages keep arriving while the game is suspended, and Godot drops those that
# don't fit into its buffer. Every message fits while the buffer is at most half full, so only
# the messages up to that point are certain to have no gap.
func receive() -> PackedStringArray:
	var lines := PackedStringArray()
	var size := 0
	may_have_overflowed = peer.get_available_packet_count() >= MAX_QUEUED_MESSAGES
	while peer.get_available_packet_count() > 0:
		var packet := peer.get_packet()
		lines.append_array(packet.get_string_from_utf8().split("\n", false))
		size += packet.size()
		if size > _max_message_size:
			may_have_overflowed = true
			break
	return lines
