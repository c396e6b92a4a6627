"""Redistribute one stream's entries across the new shards, preserving its consumer groups' offsets.

The pre-release partitioned by aggregate ID, whereas current releases partition by channel. The old shards are renamed
("put aside") and merged into staging streams ("drafts"). Once the drafts have been installed under the real keys, the
old shards are deleted. A Redis key records the next step, so that an interrupted run can resume.
"""

from __future__ import annotations

import dataclasses
import heapq
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.conversion.formats import Name, Shard, converted_fields, converted_id, id_text, target_of
from zzol_relay.conversion.redis_link import Command, RedisLink

STEP = ":conversion:step"
ASIDE = ":conversion:old"
_DRAFT = ":conversion:draft"
_DRAFT_OF_HASH = ":conversion:draft-shard"

_ENTRIES = 2000
_BYTES = 8 << 20
"""A batch ends at ``_ENTRIES`` or ``_BYTES``. The pages read from all old shards add up to about one batch."""

_PUT_ASIDE = "if redis.call('EXISTS', KEYS[1]) == 1 then redis.call('RENAMENX', KEYS[1], KEYS[2]) end"
_INSTALL = """
if redis.call('EXISTS', KEYS[2]) == 0 then return end
for _, late in ipairs(redis.call('XRANGE', KEYS[1], '-', '+')) do
  redis.call('XADD', KEYS[2], '*', unpack(late[2]))
end
redis.call('RENAME', KEYS[4], KEYS[3])
redis.call('RENAME', KEYS[2], KEYS[1])
"""
"""Replaces a shard with its draft, after appending any entries that were published during the conversion.

KEYS: the stream, the stream's draft, the shard's hash, the hash's draft.
"""


def by_name(reply: Sequence[Any]) -> dict[bytes, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


class _Source(NamedTuple):
    """A renamed source shard. ``groups`` maps each group to its last-read ID and whether it has pending entries."""

    shard: Shard
    info: dict[bytes, Any]
    groups: dict[bytes, tuple[tuple[int, int], bool]]


class _Entry(NamedTuple):
    """An entry with its state in each consumer group.

    ``unread`` lists the groups that haven't read the entry. ``held`` maps each group in which it is pending to the
    owning member, the idle time and the delivery count.
    """

    order: tuple[int, int]
    fields: list[bytes]
    unread: list[bytes]
    held: dict[bytes, list[Any]]


@dataclasses.dataclass(slots=True)
class _Draft:
    """The staging stream for one new shard.

    ``positions`` maps each group to the draft's last ID and length just before that group's first unread entry.
    """

    key: str
    last: tuple[int, int] = (0, 0)
    length: int = 0
    positions: dict[bytes, tuple[tuple[int, int], int]] = dataclasses.field(default_factory=dict)

    def add(self, entry: _Entry) -> Iterator[Command]:
        for group in entry.unread:
            self.positions.setdefault(group, (self.last, self.length))
        self.last, self.length = max(entry.order, (self.last[0], self.last[1] + 1)), self.length + 1
        yield ("XADD", self.key, id_text(self.last), *entry.fields)
        # Only restore pending entries before the group's position. It will receive everything after that position
        # anyway, including entries it already handled in another old shard, which its inbox deduplicates.
        for group, (member, idle, deliveries) in entry.held.items():
            if group not in self.positions:
                claim = (group, member, 0, id_text(self.last), "IDLE", idle, "RETRYCOUNT", deliveries)
                yield ("XCLAIM", self.key, *claim, "FORCE", "JUSTID")


@dataclasses.dataclass(frozen=True)
class StreamConversion:
    """Converts a stream from ``sources`` old shards to ``shards`` new ones.

    ``move_memories`` is called while the old entries can still be looked up. ``progress`` receives the number of
    entries copied so far and the total.
    """

    redis: RedisLink
    name: Name
    shards: int
    sources: int
    retention_ms: int
    move_memories: Callable[[], None]
    progress: Callable[[int, int], None]

    def run(self) -> None:
        step_key, numbers = self.name.key(0) + STEP, range(self.shards)
        old = [Shard(self.name, number, is_old=True) for number in range(self.sources)]
        # Include the new shards: an upgraded process may have published direct events while waiting for its tables.
        shards = old + [Shard(self.name, number, is_old=False) for number in numbers[1:]]
        step = self.redis.ask("GET", step_key)
        if step in (None, b"put aside"):
            self.redis.ask("SET", step_key, "put aside")
            self.redis.send([("EVAL", _PUT_ASIDE, 2, each.key, each.key + ASIDE) for each in shards])
            self.redis.ask("SET", step_key, "draft")
        if step != b"install":
            self._draft(list(self._sources(shards)))
            self.move_memories()
            self.redis.ask("SET", step_key, "install")
        self.redis.send(
            [
                ("EVAL", _INSTALL, 4, key, key + _DRAFT, ShardKeys(key).shard, key + _DRAFT_OF_HASH)
                for key in map(self.name.key, numbers)
            ]
        )
        self.redis.send([("UNLINK", each.key + ASIDE) for each in shards])
        self.redis.send([("UNLINK", ShardKeys(each.key).shard) for each in old[1:]])
        self.redis.ask("UNLINK", step_key)

    def _sources(self, shards: Sequence[Shard]) -> Iterator[_Source]:
        for shard, exists in zip(shards, self.redis.send([("EXISTS", s.key + ASIDE) for s in shards]), strict=True):
            if exists:
                info, groups = self.redis.send([("XINFO", what, shard.key + ASIDE) for what in ("STREAM", "GROUPS")])
                positions = {
                    each[b"name"]: (entry_order(each[b"last-delivered-id"].decode()), each[b"pending"] > 0)
                    for each in map(by_name, groups)
                }
                yield _Source(shard, by_name(info), positions)

    def _draft(self, sources: Sequence[_Source]) -> None:
        groups = sorted({group for source in sources for group in source.groups})
        drafts = [_Draft(self.name.key(number) + _DRAFT) for number in range(self.shards)]
        for draft in drafts:
            empty: list[Command] = [("UNLINK", draft.key), ("XGROUP", "CREATE", draft.key, "-", 0, "MKSTREAM")]
            empty.append(("XGROUP", "DESTROY", draft.key, "-"))
            self.redis.send(empty + [("XGROUP", "CREATE", draft.key, group, 0) for group in groups])
        total, done = sum(source.info[b"length"] for source in sources), 0
        for batch in _batches(
            heapq.merge(*(self._read(each, groups) for each in sources), key=lambda each: each.order)
        ):
            self.redis.refuse_if_full()
            self.redis.send(
                [each for entry in batch for each in drafts[target_of(entry.fields, self.shards)].add(entry)]
            )
            done += len(batch)
            self.progress(done, total)
        if self.redis.send([("XLEN", draft.key) for draft in drafts]) != [draft.length for draft in drafts]:
            raise BrokerUnavailableError(f"Redis has lost a part of the copy of {self.name.stream}; migrate again")
        for number, draft in enumerate(drafts):
            self._complete(self.name.key(number), draft, groups, _trimmed_below(sources))

    def _read(self, source: _Source, groups: Sequence[bytes]) -> Iterator[_Entry]:
        key, start, count = source.shard.key + ASIDE, b"-", 4
        holding = [group for group, (_, holds) in source.groups.items() if holds]
        read_to = {group: source.groups.get(group, ((0, 0), False))[0] for group in groups}
        while page := self.redis.ask("XRANGE", key, start, "+", "COUNT", count):
            asked = [
                (group, id_) for group in holding for id_, _ in page if entry_order(id_.decode()) <= read_to[group]
            ]
            held: dict[bytes, dict[bytes, list[Any]]] = {}
            replies = self.redis.send([("XPENDING", key, group, id_, id_, 1) for group, id_ in asked])
            for (group, id_), reply in zip(asked, replies, strict=True):
                if reply:
                    held.setdefault(id_, {})[group] = reply[0][1:]
            for id_, fields in page:
                order = entry_order(id_.decode())
                yield _Entry(
                    converted_id(id_.decode(), source.shard),
                    converted_fields(self.name.stream, fields),
                    [group for group in groups if order > read_to[group]],
                    held.get(id_, {}),
                )
            largest = max(sum(map(len, fields)) for _, fields in page)
            start = b"(" + page[-1][0]
            count = max(1, min(2 * count, min(_ENTRIES, _BYTES // (largest + 1)) // self.shards))

    def _complete(self, key: str, draft: _Draft, groups: Sequence[bytes], trimmed_below: str) -> None:
        # Readers detect trimming by comparing the stream's entries-added counter with its length.
        trimmed = 1 if trimmed_below else 0
        commands: list[Command] = []
        if trimmed:
            last = id_text(draft.last) if draft.length else trimmed_below
            commands.append(("XSETID", draft.key, last, "ENTRIESADDED", draft.length + trimmed))
        for group in groups:
            position, read = draft.positions.get(group, (draft.last, draft.length))
            commands.append(("XGROUP", "SETID", draft.key, group, id_text(position), "ENTRIESREAD", read + trimmed))
        # Omit the epoch. The first process will start a new one, which invalidates clients' positions in the old shard.
        noted = ["retention_ms", self.retention_ms, "converted", trimmed_below]
        if trimmed:
            noted += ["trimmed_from", "0-0", "trimmed_to", trimmed_below]
        self.redis.send([*commands, ("UNLINK", key + _DRAFT_OF_HASH), ("HSET", key + _DRAFT_OF_HASH, *noted)])


def _trimmed_below(sources: Sequence[_Source]) -> str:
    """Return an ID greater than that of every trimmed entry, or '' if nothing was trimmed."""
    bounds = []
    for shard, info, _ in sources:
        if info[b"entries-added"] != info[b"length"]:
            first = info[b"first-entry"]
            milliseconds, number = converted_id((first[0] if first else info[b"last-generated-id"]).decode(), shard)
            bounds.append((milliseconds, number + (0 if first else 1)))
    return id_text(max(bounds)) if bounds else ""


def _batches(entries: Iterator[_Entry]) -> Iterator[list[_Entry]]:
    batch: list[_Entry] = []
    size = 0
    for entry in entries:
        batch.append(entry)
        size += sum(map(len, entry.fields))
        if len(batch) == _ENTRIES or size >= _BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
