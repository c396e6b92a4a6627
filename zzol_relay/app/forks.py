"""Reset relays after the process is forked, or monkey-patched by gevent or eventlet.

A forked child shares its parent's sockets but has none of its threads, so inherited locks may never be released. After
monkey-patching, threads are greenlets, and a greenlet that waits on an unpatched queue or lock blocks all the others.
"""

from __future__ import annotations

import concurrent.futures.thread
import os
import threading
import weakref
from typing import Protocol

from zzol_relay.base.background.uwsgi import uwsgi_will_fork
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay")

_UNPATCHED_LOCK = type(threading.Lock())


class Resettable(Protocol):
    def after_fork(self) -> None: ...


_relays: weakref.WeakKeyDictionary[Resettable, object] = weakref.WeakKeyDictionary()
"""Maps each relay to the value of ``threading.Lock`` when its parts were built. Monkey-patching changes that value."""
_pid = os.getpid()
"""The ID of the process in which the relays' parts were built."""
_reset_locks: dict[int, threading.Lock] = {}
"""One lock per process ID, because a lock inherited from the parent may already be held."""


def register_for_fork_reset(relay: Resettable) -> None:
    """Arrange for ``relay.after_fork()`` to be called in every forked child of this process."""
    detect_fork()
    _relays[relay] = threading.Lock


def detect_fork() -> None:
    """Reset all relays if the process was forked without running Python's fork hooks, as happens under uWSGI."""
    if (pid := os.getpid()) != _pid:
        with _reset_locks.setdefault(pid, threading.Lock()):
            if pid != _pid:
                _reset_relays()


def reset_if_patched(relay: Resettable) -> None:
    """Reset the relay if the process has been monkey-patched since its parts were built.

    Call this before starting a relay. The fork hook isn't enough, because gunicorn patches its workers after forking.
    """
    if _relays[relay] is not threading.Lock:
        # Thread pools hold this global lock while starting a thread, which yields to other greenlets, so an unpatched
        # lock could deadlock. gevent doesn't replace it before version 26.8.
        pools = vars(concurrent.futures.thread)
        if isinstance(pools.get("_global_shutdown_lock"), _UNPATCHED_LOCK):
            pools["_global_shutdown_lock"] = threading.Lock()
        _reset(relay)


def warn_if_uwsgi_will_fork() -> None:
    """Warn if uWSGI is going to fork this process. Call this before starting a relay."""
    if uwsgi_will_fork():
        _log.warning(
            "the relay is started in uWSGI's master, so uWSGI's workers can hang; start it in uwsgi.post_fork_hook,"
            " or use --lazy-apps"
        )


def _reset(relay: Resettable) -> None:
    relay.after_fork()
    _relays[relay] = threading.Lock


def _reset_relays() -> None:
    global _pid
    for relay in tuple(_relays):
        try:
            _reset(relay)
        except Exception:
            # Python ignores exceptions in fork hooks, so log this one. The relay will raise an error when it's next
            # used.
            _log.exception("a relay could not be reset after a fork")
    _pid = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_relays)
