"""Retries and dead letters of consumers.

1. ``failure_policy``: decides between a retry, a rejection and a dead letter.
2. ``failure_recorder``: stores failed attempts for operators.
3. ``replayer``: handles the dead letters that operators replay. ``replays`` tracks those that wait or crash.
"""
