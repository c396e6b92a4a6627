extends RefCounted
# Schedules the attempts to connect, subscribe or refresh, and fetches a token for each.

signal token_fetched(token: String)
signal token_failed(reason: String)

const Deadline = preload("deadline.gd")

const FIRST_BACKOFF_SECONDS = 0.4
const MAX_BACKOFF_SECONDS = 8.0
const REFRESH_MARGIN_SECONDS = 60.0
# A shorter success doesn't reset the backoff, in case the hub accepts and then closes at once.
const STABLE_SECONDS = 8.0

var _next := Deadline.new()
var _fetch_deadline := Deadline.new()
var _stable := Deadline.new()
# Identifies the current fetch, so that the result of an abandoned one is ignored.
var _fetch_number := 0
var _backoff_seconds := FIRST_BACKOFF_SECONDS
# The game may seed the global generator, which would give all players the same jitter.
var _random := RandomNumberGenerator.new()


func start_now() -> void:
	reset_backoff()
	_schedule(0.0)


func retry_later() -> void:
	_schedule(_backoff_seconds * _random.randf_range(0.5, 1.0))
	_backoff_seconds = minf(2.0 * _backoff_seconds, MAX_BACKOFF_SECONDS)


# Schedules the refresh that the hub's reply asks for, if any.
func refresh_in_time(result: Dictionary) -> void:
	var ttl: float = result.get("ttl", INF)
	_schedule(maxf(ttl / 2.0, ttl - REFRESH_MARGIN_SECONDS))


# Call this when the hub accepts the connection or the subscription.
func on_started(result: Dictionary) -> void:
	_stable.start(STABLE_SECONDS)
	refresh_in_time(result)


func on_stopped() -> void:
	if _stable.has_passed():
		reset_backoff()
	_stable.stop()
	cancel()


func cancel() -> void:
	_schedule(INF)


func reset_backoff() -> void:
	_backoff_seconds = FIRST_BACKOFF_SECONDS


func poll(get_token: Callable, timeout: float) -> void:
	if _fetch_deadline.has_passed():
		cancel()
		token_failed.emit("get_token took too long")
	elif _next.has_passed():
		cancel()
		if get_token.is_null():
			token_fetched.emit("")
		elif not get_token.is_valid():
			var reason := "get_token is no longer valid, probably because its object was freed"
			push_error(reason)
			token_failed.emit(reason)
		else:
			_fetch_deadline.start(timeout)
			_fetch(get_token)


func _schedule(seconds: float) -> void:
	_fetch_number += 1
	_fetch_deadline.stop()
	_next.start(seconds)


func _fetch(get_token: Callable) -> void:
	var number := _fetch_number
	var token: Variant = await get_token.call()
	if number != _fetch_number:
		return
	cancel()
	if token is String and token != "":
		token_fetched.emit(token)
	else:
		token_failed.emit("get_token returned no token")
