"""The keys of a recorded event in the JSON that the commands of 676a3a6 printed."""

from __future__ import annotations

from typing import Any

from zzol_relay.compat.channels import aggregate_of
from zzol_relay.compat.finding import OldRecord
from zzol_relay.database.outbox.writer import OutboxRecord

__all__ = ["of_channel", "of_record"]


def of_channel(channel: str | None) -> dict[str, Any]:
    return dict(zip(("aggregate_type", "aggregate_id"), aggregate_of(channel or ""), strict=True))


def of_record(record: OutboxRecord) -> dict[str, Any]:
    """Without a warning, because nobody knows whether the script reads them."""
    old = {name: vars(OldRecord)[name].__get__(record) for name in ("claimed_by", "updated_at")}
    return of_channel(record.channel) | old
