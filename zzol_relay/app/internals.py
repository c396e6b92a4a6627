"""Access to a ``Relay``'s internals for the library's own adapters: Django, the commands, ``serve`` and ``testing``."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zzol_relay.app.process import Process
    from zzol_relay.app.relay import Relay


def process_of(relay: Relay) -> Process:
    """The parts that the relay runs. This is no public API. Forks and restarts replace them, so do not keep them."""
    return relay._process
