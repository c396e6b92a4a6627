extends RefCounted
# A point in real time, which neither a paused scene tree nor Engine.time_scale affects.
#
# It passes when either of two clocks says so, because the monotonic clock stops while a phone
# sleeps, and the user can set the system clock back.

var _monotonic_seconds := INF
var _system_seconds := INF


func start(seconds: float) -> void:
	_monotonic_seconds = Time.get_ticks_msec() / 1000.0 + seconds
	_system_seconds = Time.get_unix_time_from_system() + seconds


func stop() -> void:
	start(INF)


func has_passed() -> bool:
	return (
		Time.get_ticks_msec() / 1000.0 >= _monotonic_seconds
		or Time.get_unix_time_from_system() >= _system_seconds
	)
