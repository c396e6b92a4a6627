"""Measures consumers, and reports their problems.

1. ``handler_span``: the span around each handler call. ``handler_timer`` times the calls, and reports slow ones.
2. ``activity``: summarizes the last minute for the heartbeat.
3. ``stalls``: detects channels that another transaction has locked, and a consumer without progress.
4. ``blocked_loop``: warns of a handler that blocks the event loop. ``thread_waits`` detects one that awaits a thread.
5. ``handler_checks``: detects a handler whose work never runs, and warns of skipped versions.
6. ``ignored_entries``: detects a consumer that ignores most entries of a busy stream.
"""
