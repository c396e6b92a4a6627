"""The settings that a deployment's processes must agree on, and how heartbeats report them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.effective_settings.rules import SETTINGS, Value, key_of
from zzol_relay.base.matched_texts import ALL_TYPES
from zzol_relay.base.reporting.masking import mask_value

if TYPE_CHECKING:
    from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
    from zzol_relay.consumers.consumer import Consumer


class Scope(Enum):
    """The set of processes that a setting affects. Its value is compared only among those processes."""

    ALL = auto()
    POLLERS = auto()
    SAME_STREAM = auto()
    """Processes that declare the stream and set the option explicitly."""
    SAME_CONSUMER = auto()
    STORED = auto()
    """Processes with an explicit value. Others use the stored one (see ``base/effective_settings/rules.py``)."""


MUST_AGREE: Mapping[Scope, tuple[str, ...]] = {
    Scope.ALL: ("source", "dedup_window", "sequence_ttl"),
    Scope.POLLERS: (
        "max_attempts", "retry_delay", "retry_delay_max", "restore", "restore_bytes", "cleanup_at", "cleanup_timezone",
    ),
    Scope.SAME_STREAM: ("durable", "keep"),
    Scope.SAME_CONSUMER: (
        "stream", "types", "unknown", "on_gap", "on_dead_letter", "on_replay", "max_attempts", "retry_delay",
        "retry_delay_max", "on_give_up", "rate",
    ),
    Scope.STORED: (*SETTINGS, "per_user"),
}  # fmt: skip
"""The settings to compare. The others are omitted for these reasons:

- Timeouts, leases, pool sizes, batch sizes, limits, ``mode`` and ``wake`` affect only their own process.
- Secrets and webhook URLs are never stored.
- A hub's other rules and limits may differ, because services may expose the same stream to different clients.
- ``groups=False`` is indistinguishable from the default, and ``start`` takes effect only once.
- ``redis_url``, ``key_prefix``, ``shards`` and a consumer's ``versions`` have dedicated findings.
"""

_NONE = "(none)"

MAY_DIFFER = ("poller_delay", "claim_lease")
"""These settings are reported only to check that their sum is less than every process's ``dedup_window``."""


def reported_settings(
    settings: Settings, streams: Iterable[Stream], consumers: Iterable[Consumer], *, polls: bool
) -> dict[str, Value]:
    """Build ``Heartbeat.settings``. The settings that the deployment stores are in ``Heartbeat.named``."""
    names = [*MUST_AGREE[Scope.ALL], "poller_delay"]
    if polls:
        names += [*MUST_AGREE[Scope.POLLERS], "claim_lease"]
    values: dict[str, Any] = {name: getattr(settings, name) for name in names}
    values["source"] = mask_value(settings.source)
    for stream in streams:
        values |= {key_of(stream.name, name): getattr(stream, name) for name in MUST_AGREE[Scope.SAME_STREAM]}
    for consumer in consumers:
        overridden = consumer.override(settings)
        for name in MUST_AGREE[Scope.SAME_CONSUMER]:
            values[f"consumers.{consumer.name}.{name}"] = _option(consumer, name, overridden)
    return {key: _for_json(value) for key, value in values.items() if value is not None}


def consumers_that_apply_replays(heartbeats: Iterable[Heartbeat]) -> set[str]:
    """Return the consumers that have ``on_replay="apply"`` in every one of these processes that runs them."""
    policies = {
        (name, heartbeat.settings.get(f"consumers.{name}.on_replay"))
        for heartbeat in heartbeats
        for name in heartbeat.declared.consumers
    }
    return {name for name, _ in policies} - {name for name, policy in policies if policy != "apply"}


def rate_of(heartbeat: Heartbeat, consumer: str) -> str:
    """Return the consumer's ``rate`` in this process, or '' if it has none."""
    rate = str(heartbeat.settings.get(f"consumers.{consumer}.rate", _NONE))
    return "" if rate == _NONE else rate


def _option(consumer: Consumer, name: str, settings: Settings) -> Any:
    if name == "stream":
        return consumer.stream.name
    if name == "types":
        # With unknown="leave", the types may differ: this process leaves unknown types for another one to handle.
        return None if consumer.unknown == "leave" else ", ".join(sorted(consumer.types or [ALL_TYPES]))
    if name == "on_give_up":
        return _NONE if consumer.on_give_up is None else f"compensates={consumer.compensates}"
    if name == "rate":
        return consumer.rate or _NONE
    if name in ("retry_delay", "retry_delay_max"):
        return getattr(settings, name)
    return getattr(consumer, name, None) or getattr(settings, name)


def _for_json(value: Any) -> Value:
    """Make a value serializable. Numbers are capped, since orjson can't encode infinity or integers over 64 bits."""
    if isinstance(value, bool):
        return value
    return float(min(value, 1e18)) if isinstance(value, int | float) else str(value)
