"""Reads the replies of ``XINFO``. None stands for a stream that does not exist."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

from zzol_relay.base.redis.scripts import read_script

STREAM_STATE = read_script(__package__, "stream_state.lua")


class StreamInfo(NamedTuple):
    """``last`` is the id at the end of a stream. ``added`` counts all entries that it ever had (None if the server does
    not say), ``length`` those it has now, from the id ``first`` on ('' if there is none)."""

    last: str
    added: int | None
    length: int
    first: str


class GroupInfo(NamedTuple):
    """A consumer group has read up to the id ``last_read``, and has not acknowledged ``pending`` entries."""

    last_read: str
    pending: int


class MemberInfo(NamedTuple):
    """A member of a group holds ``pending`` entries, and has not asked for any for ``idle_ms``."""

    pending: int
    idle_ms: int


def stream_info(reply: Sequence[Any] | None) -> StreamInfo:
    """Parse ``XINFO STREAM``. The reply must not be decoded: it has two entries, which need not be text."""
    if reply is None:
        return StreamInfo("0-0", 0, 0, "")
    fields = dict(zip(reply[::2], reply[1::2], strict=True))
    last = fields[b"last-generated-id"].decode()
    first_entry = fields.get(b"first-entry")
    first = first_entry[0].decode() if first_entry else ""
    return StreamInfo(last, fields.get(b"entries-added"), fields[b"length"], first)


def group_infos(reply: Sequence[Any] | None) -> dict[str, GroupInfo]:
    """Parse ``XINFO GROUPS``, by name."""
    groups = map(_by_name, reply or ())
    return {_text(each["name"]): GroupInfo(_text(each["last-delivered-id"]), each["pending"]) for each in groups}


def member_infos(reply: Sequence[Any] | None) -> dict[str, MemberInfo]:
    """Parse ``XINFO CONSUMERS``, by name."""
    return {_text(each["name"]): MemberInfo(each["pending"], each["idle"]) for each in map(_by_name, reply or ())}


def _by_name(reply: Sequence[Any]) -> dict[str, Any]:
    return dict(zip(map(_text, reply[::2]), reply[1::2], strict=True))


def _text(value: bytes | str) -> str:
    # Programs in other languages may give their groups and members any name.
    return value if isinstance(value, str) else value.decode(errors="replace")


@dataclasses.dataclass(frozen=True, slots=True)
class GroupLag:
    """A consumer group on a shard.

    ``lag``: unread entries, None if unknown. ``pending``: read but not acknowledged. ``behind``: seconds that the
    oldest of them has waited.
    """

    name: str
    consumers: int
    pending: int
    lag: int | None
    behind: float


def group_lag(name: str, consumers: int, pending: int, lag: int, age_ms: int) -> GroupLag:
    """A group in the reply of ``stream_state.lua``."""
    known_lag = None if lag < 0 else lag
    return GroupLag(name, consumers=consumers, pending=pending, lag=known_lag, behind=age_ms / 1000)
