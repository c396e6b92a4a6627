"""Tasks: consumers that call the application's function outside any transaction, many at a time.

Read ``calls`` first, which explains the three steps: check, call and record.

1. ``runner``: overlaps the three steps, and shares their transactions among many events.
2. ``execution``: the steps themselves, for live events and replays.
3. ``function``: calls the function with its timeout. ``thread_ends`` wakes the event loop when a ``def`` returns, and
   ``overdue`` tracks the threads that have exceeded the timeout.
4. ``callbacks``: runs ``on_success`` as a consumer runs its handler, which replaces the record.

**A call that has succeeded isn't repeated if only its record fails.** ``results`` remembers what the function returned,
and the event's next attempt uses that instead of calling again.

**Only ``GiveUp`` compensates an event.** After a timeout, a lost connection or a crash, the call may have taken effect,
and a refund would pay twice. Only the application can know that it hasn't. See ``consumers/failures/refunds.py``.

**A consumer can become a task under the same name,** because both use the same group, inbox and checkpoints.
"""
