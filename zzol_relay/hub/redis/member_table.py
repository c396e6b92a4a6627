"""Who is in which channel. Each shard has a table for its channels, in its own slot of a cluster.

A table also knows which of its hubs are alive, and has the announcements of its joins and leaves. So it needs no other
slot. ``registry.lua`` lists its keys.

The main table lists all hubs. Hubs of earlier releases know only this one, and keep all their members in it.
"""

from __future__ import annotations

import itertools
import math
import secrets
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.events.pydantic_models import encode_model
from zzol_relay.base.redis.connections.async_client import Command
from zzol_relay.base.redis.keys import shard_of, stream_key
from zzol_relay.base.redis.scripts import read_script

MemberKey = tuple[str, str]
"""A client's id, and a channel that it is in."""

_HUB_REGISTRY = read_script(__package__, "registry.lua")

LIFETIME_SECONDS = 6.0
"""A hub without a heartbeat for this many seconds is dead."""
_OUTAGE_GRACE_SECONDS = 3.0
"""After an outage of Redis all hubs look dead. They have this long to send a heartbeat."""
_LAYOUT_TTL_SECONDS = 15.0
"""A layout is in use for this many seconds after a hub has last named it."""
_MAX_TRANSIENT_CLIENTS = 50
"""The limit for announcing transient clients: those that have joined and left between two writes."""
_HUB_ID_PREFIX = "s"
"""The prefix of hub ids. Those of earlier releases have only hexadecimal digits."""

_versions = itertools.count(1)


class PresenceLayout(NamedTuple):
    """A stream with a number of shards. Each has its own tables, so two can be in use while the number changes."""

    stream: str
    shards: int

    def __str__(self) -> str:
        return f"{self.stream}:{self.shards}"

    def table(self, prefix: str, channel: str) -> str:
        return self._table(prefix, shard_of(channel, self.shards))

    def tables(self, prefix: str) -> list[str]:
        return [self._table(prefix, shard) for shard in range(self.shards)]

    def _table(self, prefix: str, shard: int) -> str:
        return f"{stream_key(prefix, self.stream, shard)}:presence:{self.shards}"


class MemberTable:
    """One hub's part of a table: what Redis should have, and what is still to be written. It does no I/O.

    While Redis is unavailable, the pending changes are bounded: the current members, those that Redis had before, and a
    few transient clients.
    """

    def __init__(self, key: str, hub: str, layout: PresenceLayout | None, *, announces: bool) -> None:
        self.key = key
        self.layout = layout
        """None for the main table."""
        self.announces = announces
        """Whether the members leave with an announcement if this hub stops or dies."""
        self.members: dict[MemberKey, ClientInfo] = {}
        self.occupied_since = 0.0
        self.needs_resync = False
        """Whether Redis may differ from our copy. ``compare`` resolves that."""
        self._hub = hub
        self._changed: dict[MemberKey, bool] = {}
        """The pending changes, each with whether to announce it."""
        self._sent: set[MemberKey] = set()
        self._transient: dict[MemberKey, tuple[ClientInfo, float]] = {}
        """The clients that have left before their join was written, with the ``time.monotonic()`` of the leave."""
        self._version = 0
        self._next_version = 0
        self._written_at = -math.inf
        self._healthy_since = -math.inf

    @property
    def pending(self) -> bool:
        return bool(self._changed or self._transient) or self.needs_resync

    @property
    def unused(self) -> bool:
        """Neither this hub nor Redis has anything in it."""
        return not (self.members or self.pending or self._version)

    def put(self, member_key: MemberKey, info: ClientInfo | None, *, announce: bool) -> None:
        """Record who a client is, or that it has left (None)."""
        if info is not None:
            if not self.members:
                self.occupied_since = time.monotonic()
            self.members[member_key] = info
        elif member_key not in self.members:
            return
        else:
            gone = self.members.pop(member_key)
            if member_key not in self._sent:
                # Redis has never had it, so only the announcements are left to write.
                owes_join = self._changed.pop(member_key, False)
                if owes_join and announce and len(self._transient) < _MAX_TRANSIENT_CLIENTS:
                    self._transient[member_key] = gone, time.monotonic()
                return
        self._changed[member_key] = announce or self._changed.get(member_key, False)

    def set_announces(self, announces: bool) -> None:
        if announces != self.announces:
            self.announces = announces
            self._changed = dict.fromkeys(self.members, False) | self._changed

    def own_members(self) -> Command:
        """The command that reads this hub's stored members. Pass its reply to ``compare``."""
        return ("HGETALL", f"{self.key}:hub:{self._hub}")

    def compare(self, stored: Sequence[bytes]) -> None:
        """Write all members again, and remove the others that Redis has for this hub."""
        found = {field.partition(" ")[::2]: announce == b"1" for field, announce in pairs(stored)}
        self._changed = found | dict.fromkeys(self.members, self.announces) | self._changed
        self._sent = set(found)
        self.needs_resync = False

    def write(self, limit: int, report: bytes = b"", layouts: Iterable[PresenceLayout] = ()) -> tuple[Command, bool]:
        """A heartbeat with up to ``limit`` changes, and whether more wait. Give its reply to ``written``.

        With its last member, the hub leaves the table of a shard.
        """
        changes = self._take_changes(limit)
        stays = bool(self.layout is None or self.members or self._changed)
        # Version 0 and lifetime 0 take the hub out of the table.
        self._next_version = next(_versions) if stays else 0
        lifetime = LIFETIME_SECONDS if stays else 0.0
        # Until ``written`` gets the reply, Redis may or may not have these changes.
        self.needs_resync = True
        # If Redis is back at 100 s, a hub that writes each second removes dead hubs only after 103 s.
        now = time.monotonic()
        has_written_recently = now - self._written_at < _OUTAGE_GRACE_SECONDS
        others_had_time = now - self._healthy_since > _OUTAGE_GRACE_SECONDS
        command = _script(
            self.key,
            hub=self._hub,
            lifetime=lifetime,
            version=self._next_version,
            report=report,
            announces=self.announces,
            removes_dead=has_written_recently and others_had_time,
            layouts=layouts,
            changes=changes,
        )
        return command, bool(self._changed)

    def _take_changes(self, limit: int) -> list[str | bytes | int]:
        """Take pending changes, as three values each: key, client info (empty for a leave), and announce flag."""
        changes: list[str | bytes | int] = []
        # A transient client needs two changes, so these take at most half of the limit.
        for member_key, (gone, left_at) in itertools.islice(self._transient.items(), limit // 4):
            # After a write that failed, Redis may turn out to have it. Then its change is all that it needs.
            if member_key not in self._sent:
                changes += " ".join(member_key), _encode_transient(gone, left_at), 1
                changes += " ".join(member_key), b"", 1
        self._transient.clear()
        for member_key in list(itertools.islice(self._changed, limit - len(changes) // 3)):
            info = self.members.get(member_key)
            if info is None:
                self._sent.discard(member_key)
            else:
                self._sent.add(member_key)
            encoded = msgspec.json.encode(info, enc_hook=encode_model) if info else b""
            changes += " ".join(member_key), encoded, int(self._changed.pop(member_key))
        return changes

    def written(self, reply: Sequence[Any]) -> bool:
        """Returns whether to write again at once: Redis has lost earlier writes, or has more members to remove."""
        before, more, expired = reply
        now = time.monotonic()
        if expired or now - self._written_at >= _OUTAGE_GRACE_SECONDS:
            self._healthy_since = now
        if self._next_version:
            # Our last write was number 41. If Redis knows only of 39, it has lost writes.
            self.needs_resync = int(before) != self._version
        else:
            self.needs_resync = bool(more)
        self._version = self._next_version
        self._written_at = now
        return self.needs_resync or bool(more)

    def sign_off(self) -> Command:
        """Removes this hub and its members. Repeat it while the second part of the reply is 1."""
        return _script(self.key, hub=self._hub, lifetime=0.0)


def removal(table: str) -> Command:
    """Removes some members of a dead hub. The second part of the reply is 1 if there are more."""
    return _script(table, hub="", lifetime=LIFETIME_SECONDS, removes_dead=True)


def main_table(prefix: str) -> str:
    return f"{prefix}:{{hubs}}"


def new_hub_id() -> str:
    return _HUB_ID_PREFIX + secrets.token_hex(6)


def is_earlier_release(hub: str) -> bool:
    return not hub.startswith(_HUB_ID_PREFIX)


def read_hubs(table: str) -> tuple[Command, Command]:
    """The commands whose replies ``alive_hubs`` needs. If all hubs have died, nobody has removed what they wrote."""
    return ("TIME",), ("ZRANGE", table, 0, -1, "WITHSCORES")


def alive_hubs(now: Sequence[Any], hubs: Sequence[Any]) -> set[str]:
    return {hub for hub, until in pairs(hubs) if float(until) > int(now[0]) * 1000}


def present(now: Sequence[Any], hubs: Sequence[Any], members: Sequence[Any]) -> list[ClientInfo]:
    """The members whose hub is alive, from the replies to ``read_hubs`` and the hash of a channel."""
    alive = alive_hubs(now, hubs)
    found = []
    for info in members[1::2]:
        # A bad entry must not hide the other members.
        with suppress(msgspec.DecodeError):
            found.append(msgspec.json.decode(info, type=ClientInfo))
    return [each for each in found if each.hub in alive]


def read_layouts(prefix: str) -> Command:
    """The command whose reply ``listed_layouts`` needs."""
    return ("ZRANGE", f"{main_table(prefix)}:layouts", 0, -1, "WITHSCORES")


def listed_layouts(now: Sequence[Any], listed: Sequence[Any]) -> dict[PresenceLayout, bool]:
    """The layouts that may have members, with whether they are in use. The one that was named last comes last."""
    found = {}
    for name, named_at in pairs(listed):
        stream, _, shards = name.rpartition(":")
        found[PresenceLayout(stream, int(shards))] = float(named_at) / 1000 > int(now[0]) - _LAYOUT_TTL_SECONDS
    return found


def pairs(flat: Sequence[Any]) -> list[tuple[str, Any]]:
    names = (name if isinstance(name, str) else name.decode() for name in flat[::2])
    return list(zip(names, flat[1::2], strict=True))


def _encode_transient(info: ClientInfo, left_at: float) -> bytes:
    """Encode a transient client's info, with the delay of its announcements. Earlier releases ignore that field."""
    late = {"late_ms": int((time.monotonic() - left_at) * 1000)}
    return msgspec.json.encode(msgspec.structs.asdict(info) | late, enc_hook=encode_model)


def _script(
    table: str,
    *,
    hub: str,
    lifetime: float,
    version: int = 0,
    report: bytes = b"",
    announces: bool = False,
    removes_dead: bool = False,
    layouts: Iterable[PresenceLayout] = (),
    changes: Sequence[str | bytes | int] = (),
) -> Command:
    """``registry.lua`` explains the arguments. ``lifetime`` is in seconds."""
    lifetime_ms = round(lifetime * 1000)
    layout_names = " ".join(map(str, layouts))
    about_hub = (hub, lifetime_ms, version, report, int(announces), int(removes_dead), layout_names)
    return ("EVAL", _HUB_REGISTRY, 1, table, *about_hub, *changes)
