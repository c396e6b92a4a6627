extends SceneTree
# A game that runs each line of its standard input as GDScript, and prints results and signals as JSON.

const HEADER = "extends RefCounted\nfunc run(game, relay, subs):\n"

var relay := RelayClient.new()
var subs := {}
var tokens := []
var token_calls := 0
var _input := Thread.new()
# Keeps the scripts alive, because their lambdas may run later.
var _snippets := []


func _initialize() -> void:
	Engine.max_fps = 60
	root.add_child(relay)
	relay.get_token = next_token
	relay.connected.connect(func(data): report("connected", "", data))
	relay.reconnecting.connect(func(code, reason): report("reconnecting", "", [code, reason, Time.get_ticks_msec()]))
	relay.closed.connect(func(code, reason): report("closed", "", [code, reason]))
	relay.server_subscribed.connect(watch)
	_input.start(_read_input)


# Returns the tokens in turn, and repeats the last. For null, it never returns.
func next_token() -> String:
	token_calls += 1
	var token = tokens.pop_front() if tokens.size() > 1 else tokens[0]
	await (process_frame if token != null else root.renamed)
	return token


func watch(sub: RelaySubscription) -> RelaySubscription:
	var channel := sub.channel
	subs[channel] = sub
	sub.subscribed.connect(func(recovered, state): report("subscribed", channel, [recovered, state]))
	sub.published.connect(func(type, data): report("published", channel, [type, data]))
	sub.resubscribing.connect(func(code, _reason): report("resubscribing", channel, code))
	sub.unsubscribed.connect(func(code, _reason): report("unsubscribed", channel, code))
	sub.joined.connect(func(info): report("joined", channel, info.user))
	sub.left.connect(func(info): report("left", channel, info.user))
	return sub


func report(event: String, channel: String, value: Variant) -> void:
	if value is RelayReply:
		value = {"code": value.code, "data": value.data, "message": value.message, "temporary": value.temporary}
	elif value is Object:
		value = null
	print("@", JSON.stringify([event, channel, value], "", false, true))


func _read_input() -> void:
	while true:
		var line := OS.read_string_from_stdin(1 << 20)
		if line.is_empty():
			return
		var request: Array = JSON.parse_string(line)
		_run.call_deferred(request[0], request[1])


func _run(id: String, code: String) -> void:
	var script := GDScript.new()
	script.source_code = HEADER + code.indent("    ")
	script.reload()
	var snippet = script.new()
	_snippets.append(snippet)
	report("result", id, await snippet.run(self, relay if is_instance_valid(relay) else null, subs))
