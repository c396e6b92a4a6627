class_name RelaySubscription
extends RefCounted
## The events of one channel.
##
## Get one from [method RelayClient.subscribe] or [signal RelayClient.server_subscribed]. After an
## interruption, it resubscribes by itself, and either delivers each missed event once and in
## order, or reports that it couldn't.

## Emitted each time the hub accepts the subscription. If [param recovered] is true, the missed
## events follow. Otherwise, replace your state with [param state], which is the hub's snapshot.
## [br][br]If the hub has no snapshot, [param state] is [code]null[/code]. Events don't wait for a
## handler that awaits, so call [method unsubscribe], load the state and its position from your
## backend, subscribe again, and set [member position]. For a [member server_side] subscription,
## call [method RelayClient.close], load, set [member position], and call [method RelayClient.open].
signal subscribed(recovered: bool, state: Variant)
## Emitted for each event. Every number in [param data] is a [float]. [param type] is empty for a
## message that isn't an event, such as one from [code]hub.send()[/code].
signal published(type: String, data: Variant)
## Emitted when the hub has refused or interrupted the subscription for now, for example because
## the room is full.
signal resubscribing(code: int, reason: String)
## Emitted when the subscription has ended for good. [param code] is the hub's error code or
## unsubscribe code, or 0 if the game ended it or the server didn't renew it.
signal unsubscribed(code: int, reason: String)
## Emitted when a client joins the channel, if [member join_leave] is set.
signal joined(info: Dictionary)
## Emitted when a client leaves the channel, if [member join_leave] is set.
signal left(info: Dictionary)

const _Attempts = preload("internal/attempts.gd")
const _FIRST_RESUBSCRIBE_CODE = 2500

## The channel's name. Read-only.
var channel: String
## Whether events are arriving now. Read-only.
var active := false
## Whether the server made this subscription. Read-only.
var server_side := false
## The tags of the event that [signal published] is delivering, such as its [code]id[/code].
var tags := {}
## The [code]offset[/code] and [code]epoch[/code] of the last event delivered, or an empty
## dictionary. To start from a position that your backend returned, load it first, then call
## [method RelayClient.subscribe] and set this with no [code]await[/code] in between. Once the
## request to subscribe has been sent, setting it is an error.
var position: Dictionary:
	get:
		return _position.duplicate()
	set(value):
		if active or _is_requested:
			push_error("Ignoring a position that was set after the request to subscribe was sent.")
		else:
			_position = _checked_position(value)
## Returns a subscription token, if the channel needs one. See [member RelayClient.get_token].
var get_token: Callable
## Data to send with each request to subscribe.
var subscribe_data: Variant
## Whether to ask for [signal joined] and [signal left]. The stream needs presence.
var join_leave := false

var _client: RelayClient
var _position := {}
var _attempts: _Attempts
var _is_wanted_by_game := false
var _is_requested := false
var _has_ended := false
# Changes whenever the subscription starts or stops, which makes earlier replies obsolete.
var _generation := 0


# Offsets that have been through JSON are floats, but the hub requires integers.
static func _checked_position(value: Variant) -> Dictionary:
	if value is Dictionary:
		var given: Dictionary = value
		if given.is_empty():
			return {}
		var number: Variant = given.get("offset")
		if (number is int or number is float) and given.get("epoch") is String:
			var offset: int = number
			if offset == number and offset >= 0 and offset < 1 << 53:
				return {"offset": offset, "epoch": given.epoch}
	push_error("Ignoring a position that lacks a whole offset or an epoch string.")
	return {}


static func _recovery_fields(from: Dictionary) -> Dictionary:
	return {} if from.is_empty() else from.merged({"recover": true})


func _init(client: RelayClient, channel_name: String, attempts: _Attempts) -> void:
	_client = client
	_attempts = attempts
	channel = channel_name
	_attempts.token_fetched.connect(_on_token_fetched)
	_attempts.token_failed.connect(_on_token_failed)


## Sends [param data] to the channel, as soon as the subscription is active. Use [code]await[/code]
## to get the reply. A command is never sent twice.
func publish(data: Variant) -> RelayReply:
	return await _request("publish", {"channel": channel, "data": data})


## Fetches the channel's clients. [member RelayReply.data] maps each client ID to its details.
func presence() -> RelayReply:
	return await _request("presence", {"channel": channel})


## Leaves the channel. To return, call [method RelayClient.subscribe] again.
func unsubscribe() -> void:
	if _has_ended:
		return
	if active or _is_requested:
		_client._leave(channel)
	_end(0, "unsubscribed by the game")


func _request(command: String, fields: Dictionary) -> RelayReply:
	if _has_ended:
		var reason := "not sent: the subscription has ended"
		return RelayReply._failure(RelayReply.NOT_SENT, reason, false)
	return await _client._request(command, fields, self)


func _on_token_fetched(token: String) -> void:
	var fields := {"channel": channel, "token": token}
	if active:
		_client._send("sub_refresh", fields, _on_refresh_reply.bind(_generation))
		return
	fields.join_leave = join_leave
	if subscribe_data != null:
		fields.data = subscribe_data
	fields.merge(_recovery_fields(_position))
	_is_requested = true
	_client._send("subscribe", fields, _on_subscribe_reply.bind(_generation))


func _on_token_failed(reason: String) -> void:
	if active:
		_attempts.retry_later()
	else:
		_retry(0, reason)


func _on_subscribe_reply(reply: RelayReply, generation: int) -> void:
	if generation != _generation:
		return
	if reply.ok:
		_start(reply._result)
	elif reply.temporary:
		_retry(reply.code, reply.message)
	else:
		_end(reply.code, reply.message)


# If no refresh succeeds, the hub ends the subscription when its token expires.
func _on_refresh_reply(reply: RelayReply, generation: int) -> void:
	if generation != _generation:
		return
	if reply.ok:
		_attempts.reset_backoff()
		_attempts.refresh_in_time(reply._result)
	else:
		_attempts.retry_later()


func _on_push(push: Dictionary) -> void:
	if not active:
		return
	if push.has("pub"):
		var publication: Dictionary = push.pub
		_deliver(publication)
	elif push.has("join"):
		joined.emit(push.join.info)
	elif push.has("leave"):
		left.emit(push.leave.info)
	elif push.has("unsubscribe"):
		var code: int = push.unsubscribe.code
		var reason: String = push.unsubscribe.reason
		if code >= _FIRST_RESUBSCRIBE_CODE:
			_retry(code, reason)
		else:
			_end(code, reason)


func _start(result: Dictionary) -> void:
	_stop()
	var generation := _generation
	position = {"offset": result.get("offset", 0), "epoch": result.get("epoch", "")}
	active = true
	_attempts.on_started(result)
	subscribed.emit(result.get("recovered", false), result.get("data"))
	for publication: Dictionary in result.get("publications", []):
		# A handler may have unsubscribed or closed the client.
		if generation != _generation:
			return
		_deliver(publication)


func _deliver(publication: Dictionary) -> void:
	var offset: int = publication.get("offset", 0)
	if offset > 0:
		_position.offset = offset
	tags = publication.get("tags", {})
	published.emit(tags.get("type", ""), publication.get("data"))


func _stop() -> void:
	_generation += 1
	active = false
	_is_requested = false
	_attempts.on_stopped()


# Only the server can renew a subscription that the game never asked for.
func _retry(code: int, reason: String) -> void:
	if not _is_wanted_by_game:
		_end(code, reason)
		return
	_stop()
	server_side = false
	_attempts.retry_later()
	resubscribing.emit(code, reason)


func _end(code: int, reason: String) -> void:
	_stop()
	_has_ended = true
	_client._subscriptions.erase(channel)
	if code != 0:
		# The game may subscribe again at once, so hand the backoff on to that subscription.
		_attempts.token_fetched.disconnect(_on_token_fetched)
		_attempts.token_failed.disconnect(_on_token_failed)
		_attempts.retry_later()
		_client._remember(_client._backoffs, channel, _attempts)
	unsubscribed.emit(code, reason)
