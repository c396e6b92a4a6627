"""Resets all relays in a forked child.

The child has none of its parent's threads, shares its sockets, and locks may be held for ever.
"""

from __future__ import annotations

import os
import weakref
from typing import Protocol

from zzol_relay.core.log import get_logger

__all__ = ["reset_after_fork"]

_log = get_logger("zzol_relay")


class _Relay(Protocol):
    def after_fork(self) -> None: ...


_relays: weakref.WeakSet[_Relay] = weakref.WeakSet()


def reset_after_fork(relay: _Relay) -> None:
    """Call ``relay.after_fork()`` in each child of this process."""
    _relays.add(relay)


def _reset_relays() -> None:
    for relay in tuple(_relays):
        try:
            relay.after_fork()
        except Exception:
            # Python would ignore the exception. The relay's next method call will raise one.
            _log.exception("a relay could not be reset after a fork")


os.register_at_fork(after_in_child=_reset_relays)
