"""Error messages for the names that the previous release accepted. Each says what to write instead."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from zzol_relay.base.errors import ConfigurationError

P = ParamSpec("P")
T = TypeVar("T")

_ADVICE = {
    "dead_letter_stream": "move the work of that stream's consumer into on_give_up=, and pass compensates=",
    "record_at_commit": "call record(), which now writes the event at the commit",
    "loadtest --subscribers": "write --players",
    "settings --all": "leave it out, because --json now prints every row",
}
_RENAMED_SETTINGS = {
    "backoff_base": "retry_delay",
    "backoff_cap": "retry_delay_max",
    "blocked_delay": "predecessor_wait",
    "born_lease": "poller_delay",
    "consumer_depth": "consumer_channel_capacity",
    "guard_done": "guard_retention",
    "guard_lock": "guard_lease",
    "probe_base": "reconnect_delay",
    "probe_cap": "reconnect_delay_max",
    "tail_deaf_after": "subscription_timeout",
    "tail_ttl": "sequence_ttl",
}
_DROPPED_SETTINGS = frozenset({
    "dispatch_batch", "dispatch_queue", "old_metrics", "old_rooms", "settle_linger", "settle_queue", "shard_retry",
})  # fmt: skip


def refuse_removed(name: str, error: type[Exception] = ConfigurationError) -> None:
    """Raise ``error`` if ``name`` is a removed argument, function or command-line option."""
    if name in _ADVICE:
        raise error(_message(name, _ADVICE[name])) from None


def refuse_removed_setting(name: str, written: str) -> None:
    """Raise ``ConfigurationError`` if the setting was removed. ``written`` is its name or its environment variable."""
    if new := _RENAMED_SETTINGS.get(name):
        spelled = new if written == name else f"ZZOL_{new.upper()}"
        raise ConfigurationError(_message(written, f"rename it to {spelled}"))
    if name in _DROPPED_SETTINGS:
        raise ConfigurationError(_message(written, "delete it"))


def refusing_removed_arguments(function: Callable[P, T]) -> Callable[P, T]:
    """Make a function raise ``ConfigurationError`` for a removed keyword argument, instead of a bare ``TypeError``."""

    @functools.wraps(function)
    def checked(*arguments: P.args, **keywords: P.kwargs) -> T:
        for name in keywords:
            refuse_removed(name)
        return function(*arguments, **keywords)

    return checked


def _message(name: str, advice: str) -> str:
    return f"{name} was removed; {advice}. See docs/running/upgrading.md"
