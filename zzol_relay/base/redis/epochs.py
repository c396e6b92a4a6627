"""A shard's *epoch* is a generation id that changes whenever Redis may have lost entries of it.

It also changes in a reshard and after a lossy failover. Readers watch it, and for publishers it is a fencing token.
"""

from __future__ import annotations

import enum
import secrets

from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.redis.scripts import read_script

_EPOCH = read_script(__package__, "epochs.lua")


class EpochCause(enum.StrEnum):
    """Why an epoch began, in the words of ``epochs.lua``.

    Compare a reply with these, and do not convert it: a later release may have stored a word that this one lacks.
    """

    BEHIND = "behind"
    HOLE = "hole"
    NEW = "new"
    RESTART = "restart"
    UNDONE = "undone"
    OTHER = "other"


_LOSS_REASONS: dict[str, str] = {
    EpochCause.BEHIND: "the stream is older than an acknowledged entry",
    EpochCause.HOLE: "an acknowledged entry is gone, while older ones are there",
    EpochCause.NEW: "Redis came back empty",
    EpochCause.RESTART: "Redis was restarted or replaced, and may lack its newest entries",
    EpochCause.UNDONE: "the database went back, and may have undone events that were sent",
    EpochCause.OTHER: "another process noticed it",
}


def loss_reason(cause: str) -> str:
    """What logs and observers say for a cause, also for one that only a later release knows."""
    return _LOSS_REASONS.get(cause, _LOSS_REASONS[EpochCause.OTHER])


def epoch_command(
    stream_key: str,
    known: str,
    *,
    seen_in: str = "",
    retention_ms: int | None = None,
    usual_retention_ms: int | None = None,
) -> tuple[str | int, ...]:
    """The command that reads a shard's epoch, and begins a new one if Redis lost entries or may have.

    ``known`` is an entry that Redis has had, and ``seen_in`` the epoch it was seen in. The command raises the
    shard's retention to ``retention_ms``, or sets ``usual_retention_ms`` if it has none. ``epochs.lua`` describes the
    reply.
    """
    keys = (stream_key, ShardKeys(stream_key).shard)
    retentions = ("" if each is None else each for each in (retention_ms, usual_retention_ms))
    return ("EVAL", _EPOCH, 2, *keys, secrets.token_hex(8), known, seen_in, *retentions)
