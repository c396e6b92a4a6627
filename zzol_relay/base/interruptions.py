"""Recognises asynchronous exceptions, which a signal or a time limit can raise at any line."""

from __future__ import annotations


def is_interruption(error: BaseException) -> bool:
    """Whether the application must get this exception, even where the relay swallows all others.

    Most are not an ``Exception``, such as ``KeyboardInterrupt``. Celery's soft time limit is one. We know it by its
    name, because the relay does not depend on Celery.
    """
    if not isinstance(error, Exception):
        return True
    return any(kind.__name__ == "SoftTimeLimitExceeded" for kind in type(error).__mro__)
