"""Measure consumers and report their problems.

1. ``handler_span``: the span around each handler call. ``handler_timer`` times the calls and reports slow ones.
2. ``activity``: summarizes the last minute for the heartbeat.
3. ``stalls``: detects channels locked by another transaction, and consumers that make no progress.
4. ``blocked_loop``: warns when a handler blocks the event loop.
5. ``ignored_entries``: detects a consumer that ignores most entries in a busy stream.
"""
