"""Resets relays when their process has changed under them: by a fork, or by the patches of gevent or eventlet.

A forked child has none of its parent's threads, shares its sockets, and locks may be held for ever. After patching,
threads are greenlets, and one that waits on a queue or a lock from before blocks all the others.
"""

from __future__ import annotations

import concurrent.futures.thread
import os
import sys
import threading
import weakref
from typing import Protocol

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay")

_UNPATCHED_LOCK = type(threading.Lock())


class Resettable(Protocol):
    def after_fork(self) -> None: ...


_relays: weakref.WeakKeyDictionary[Resettable, object] = weakref.WeakKeyDictionary()
"""Each relay, and what ``threading.Lock`` was when its parts were made."""
_pid = os.getpid()
"""The process that those parts belong to."""
_reset_locks: dict[int, threading.Lock] = {}
"""A lock for each process, because one that was inherited may be held."""


def reset_after_fork(relay: Resettable) -> None:
    """Call ``relay.after_fork()`` in each child of this process."""
    detect_fork()
    _relays[relay] = threading.Lock


def detect_fork() -> None:
    """Reset all relays if this is a child that Python does not know of: uWSGI forks without running its hooks."""
    if (pid := os.getpid()) != _pid:
        with _reset_locks.setdefault(pid, threading.Lock()):
            if pid != _pid:
                _reset_relays()


def reset_if_patched(relay: Resettable) -> None:
    """Call this before a relay starts. gunicorn patches its workers after the fork, and so after our reset."""
    if _relays[relay] is not threading.Lock:
        # Thread pools hold this lock while a thread starts, and so while other greenlets run. gevent replaces it only
        # from 26.8 on.
        pools = vars(concurrent.futures.thread)
        if isinstance(pools.get("_global_shutdown_lock"), _UNPATCHED_LOCK):
            pools["_global_shutdown_lock"] = threading.Lock()
        _reset(relay)


def warn_if_uwsgi_will_fork() -> None:
    """Call this before a relay starts. uWSGI runs no fork hooks, so its workers would inherit locks that are held."""
    uwsgi = sys.modules.get("uwsgi")
    # An application may have a module of its own with this name.
    if uwsgi is None or not hasattr(uwsgi, "masterpid"):
        return
    master = uwsgi.masterpid()
    # Without --master, the first process forks the others, and then becomes a worker itself.
    forks_without_master = not master and uwsgi.numproc > 1 and uwsgi.worker_id() == 0
    if master == os.getpid() or forks_without_master:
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
            # Python would ignore the exception. The relay's next method call will raise one.
            _log.exception("a relay could not be reset after a fork")
    _pid = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_relays)
