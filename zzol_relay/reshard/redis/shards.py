"""Redis operations for resharding. All calls are blocking.

A shard's new contents are written to drafts (staging keys) next to it, which a script then swaps in atomically.
"""

from __future__ import annotations

import itertools
import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from zzol_relay.base.batches import batched
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.base.redis.fences import Fences, broker_errors
from zzol_relay.base.redis.formats import check_format
from zzol_relay.base.redis.info import group_infos
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.projections.redis.store import Header, metadata_of

_FIND_MOVED = read_script(__package__, "find_moved.lua")
_RESHARD = read_script(__package__, "reshard.lua")

DRAFT = ":draft"
"""Key suffix for a shard's draft stream. The shard's other draft keys extend this suffix."""
_PROJECTION = ":projection:"
_ITEMS_PER_COMMAND = 200

States = Mapping[str, Mapping[str, str]]
"""Saved states, keyed by projection (``name:version``) and then by channel key."""


class ReshardPlan(msgspec.Struct, frozen=True):
    """The parameters of one resharding attempt, stored in every shard so that another process can finish it.

    Attributes:
        change: The ID of the attempt.
        shards: The new shard count.
        moved: An inclusive upper bound on the IDs of the moved entries.
        trimmed: Whether any old shard had been trimmed.
        groups: The consumer groups to recreate.
        projections: The projections whose hashes are replaced or deleted.
        running: The projections for which a process held a lease.
        basis: A value that outranks every existing snapshot's ``Header.basis``, so that processes load the moved
            states instead of saving their own.
    """

    change: str
    shards: int
    moved: str
    trimmed: bool
    groups: list[str]
    projections: list[str]
    running: list[str]
    basis: int


class ShardView(NamedTuple):
    """The state of a shard at one point in time.

    Attributes:
        epoch: The current epoch.
        last_id: The highest entry ID assigned so far.
        newest: The ID of the newest entry, or '' if the shard is empty.
        trimmed: Whether any entries have been removed.
        groups: For each consumer group, whether it has acknowledged every entry.
        drafted: The plan whose drafts are ready to install, if any.
        installed: The most recently installed plan, if any.
        has_copy: Whether that plan was installed with the copied entries, which Redis may have lost before.
    """

    epoch: str
    last_id: str
    newest: str
    trimmed: bool
    groups: dict[str, bool]
    drafted: ReshardPlan | None
    installed: ReshardPlan | None
    has_copy: bool


class SnapshotInfo(NamedTuple):
    """A projection's snapshot in one shard, and the entry ID at which its epoch ``began``, if that is known.

    ``running`` is True if a process holds the projection's lease.
    """

    header: Header
    began: str
    running: bool


class ShardMover(Fences):
    """Stages and installs shards.

    Methods raise ``BrokerUnavailableError`` during an outage, and ``BrokerError`` if Redis rejects a command.
    """

    def check_permissions(self, key: str) -> None:
        """Try the commands that ``install`` needs on scratch keys, because Redis can't roll back a failed script."""
        one = f"{key}{DRAFT}:one"
        two = f"{key}{DRAFT}:two"
        commands = (
            ("DEL", one),
            ("XGROUP", "CREATE", one, "g", "0", "MKSTREAM"),
            ("XGROUP", "DESTROY", one, "g"),
            ("XSETID", one, "1-0"),
            ("XADD", one, "*", "a", "b"),
            ("XLEN", one),
            ("PTTL", one),
            ("RENAME", one, two),
            ("DEL", one, two),
        )
        self.ask(key, *commands)

    def inspect(self, keys: Sequence[str]) -> dict[str, ShardView]:
        """Read the state of each shard. If Redis was emptied or restarted, this begins a new epoch."""
        return {key: self._inspect(key) for key in keys}

    def _inspect(self, key: str) -> ShardView:
        kind, drafted, (installed, moved_in), (epoch, last_id, _) = self.ask(
            key,
            ("TYPE", key),
            ("HGET", _ready(key), "plan"),
            ("HMGET", ShardKeys(key).shard, "plan", "moved_in"),
            epoch_command(key, ""),
        )
        newest = ""
        trimmed = 0
        groups = []
        if kind != "none":
            (newest, trimmed), groups = self.ask(key, ("EVAL", _COUNTS, 1, key), ("XINFO", "GROUPS", key))
        done = {}
        for name, group in group_infos(groups).items():
            fetching, tally = self.ask(key, ("GET", ShardKeys(key).fetching(name)), ("GET", ShardKeys(key).tally(name)))
            needs_outbox = fetching is not None or (not newest and _has_missed_entries(tally, group.last_read, trimmed))
            done[name] = not needs_outbox and not group.pending and entry_order(group.last_read) >= entry_order(newest)
        return ShardView(
            epoch=epoch,
            last_id=last_id,
            newest=newest,
            trimmed=bool(trimmed),
            groups=done,
            drafted=_read_plan(drafted),
            installed=_read_plan(installed),
            has_copy=bool(moved_in),
        )

    def since_loss(self, key: str) -> float | None:
        """Return the seconds since the shard's last possible data loss, or None if it had none since resharding."""
        ((lost_to, moved),) = self.ask(key, ("HMGET", ShardKeys(key).shard, "lost_to", "moved"))
        if lost_to in (None, moved):
            return None
        lost_at_ms = entry_order(lost_to)[0]
        return (self.now(key) - lost_at_ms) / 1000

    def lost_to(self, key: str) -> str:
        """Return the entry ID up to which the shard may have lost entries."""
        (lost_to,) = self.ask(key, ("HGET", ShardKeys(key).shard, "lost_to"))
        return lost_to or "0-0"

    def watermarks(self, key: str, groups: Collection[str]) -> dict[str, str]:
        """Return the encoded commit watermark of each of these consumer groups that has one."""
        if not groups:
            return {}
        stored = self.ask(key, *(("GET", ShardKeys(key).watermark(group)) for group in groups))
        return {group: watermark for group, watermark in zip(groups, stored, strict=True) if watermark}

    def entries_of(self, key: str, events: Sequence[tuple[str, int]]) -> list[str | None]:
        """Return the entry ID in the deduplication key of each (event ID, replay count) pair, or None if missing."""
        return self.ask(key, *(("GET", ShardKeys(key).seen(*event)) for event in events))

    def find_moved(self, key: str, events: Sequence[tuple[str, str]]) -> tuple[str, list[str]]:
        """Return the ID of the shard's oldest entry, and the new entry ID of each event.

        ``events`` contains (old entry ID, event ID) pairs. An entry that doesn't exist is reported as ''.
        """
        words = [word for entry_id, event_id in events for word in (entry_id.partition("-")[0], event_id)]
        # Make one call even if there are no events, to get the oldest entry.
        parts = list(batched(words, _ITEMS_PER_COMMAND)) or [[]]
        replies = self.ask(key, *(("EVAL", _FIND_MOVED, 1, key, *part) for part in parts))
        return replies[0][0], [entry_id for reply in replies for entry_id in reply[1:]]

    def delete_dedup_keys(self, key: str, events: Sequence[tuple[str, str]]) -> None:
        """Delete the deduplication and last-sequence keys of (channel, event ID) pairs that have left this shard.

        Otherwise, if a later resharding moved the channels back, the shard would reject these events as duplicates when
        they are republished after a data loss.
        """
        keys = ShardKeys(key)
        names = {name for channel, event_id in events for name in (keys.last_sequence(channel), keys.seen(event_id))}
        self.ask(key, ("DEL", *names))

    def projections(self, keys: Sequence[str]) -> dict[str, set[str]]:
        """Return the names of the projections stored in each shard. All shards must belong to the same stream."""
        found: dict[str, set[str]] = {key: set() for key in keys}
        for key, name in self._scan(keys[0], _PROJECTION):
            found.get(key, set()).add(name)
        return found

    def saved(self, key: str, projection: str) -> SnapshotInfo:
        name = key + _PROJECTION + projection
        ((header, notes, ends, mark),) = self.ask(key, ("HMGET", name, "snapshot", "notes", "ends", "format"))
        check_format(mark, key=name)
        running = ends is not None and int(ends) > self.now(key)
        metadata = metadata_of(header, notes)
        return SnapshotInfo(metadata.header, metadata.began, running)

    def states(self, key: str, projection: str) -> dict[str, str]:
        """Return the projection's saved states in this shard, by channel key."""
        (reply,) = self.ask(key, ("HGETALL", key + _PROJECTION + projection))
        fields = dict(zip(reply[::2], reply[1::2], strict=True))
        return {name.removeprefix("state:"): state for name, state in fields.items() if name.startswith("state:")}

    def draft(self, key: str, plan: ReshardPlan, states: States | None, end: str) -> None:
        """Write the draft projection snapshots, and mark the shard as ready for ``install``.

        Installing deletes the hash of any projection missing from ``states``. If ``states`` is None, all hashes are
        left as they are. ``end`` is the ID up to which the shard was copied, or '' to keep its existing entries.
        """
        epoch = secrets.token_hex(8)
        header = Header(epoch=epoch, basis=(plan.basis, 0), position=plan.moved, saved=self.now(key))
        for name in plan.projections:
            draft = key + DRAFT + _PROJECTION + name
            commands: list[tuple[Any, ...]] = [("DEL", draft)]
            if states is not None and name in states:
                fields = itertools.chain.from_iterable((f"state:{each}", state) for each, state in states[name].items())
                commands.append(("HSET", draft, "snapshot", msgspec.json.encode(header), "format", "1"))
                while some := list(itertools.islice(fields, 2 * _ITEMS_PER_COMMAND)):
                    commands.append(("HSET", draft, *some))
            self.ask(key, *commands)
        own = plan if states is not None else msgspec.structs.replace(plan, projections=[])
        self.ask(key, ("HSET", _ready(key), "plan", msgspec.json.encode(own), "end", end, "epoch", epoch))

    def install(self, key: str, plan: ReshardPlan, *, retired: bool) -> None:
        """Replace the shard's contents with its drafts. Do nothing if the drafts are gone."""
        hashes = [key + part + _PROJECTION + name for name in plan.projections for part in ("", DRAFT)]
        keys = (key, ShardKeys(key).shard, _ready(key), key + DRAFT, *hashes)
        groups = [] if retired else plan.groups
        arguments = (plan.shards, plan.moved, int(plan.trimmed), *groups)
        self.ask(key, ("EVAL", _RESHARD, len(keys), *keys, *arguments))

    def discard(self, key: str) -> None:
        """Delete all drafts for the stream that the shard ``key`` belongs to."""
        # Delete the ready markers first, so that a shard never looks ready while some of its drafts are missing.
        for shard, name in sorted(self._scan(key, DRAFT), key=lambda found: found[1] != ":ready"):
            self.ask(shard, ("DEL", shard + DRAFT + name))

    def _scan(self, key: str, part: str) -> list[tuple[str, str]]:
        """Return (shard, rest) for this stream's keys named ``shard + part + rest``. This scans the whole keyspace."""
        pattern = re.sub(r"[\\*?\[\]]", r"\\\g<0>", key.rpartition(":")[0]) + f":*}}{part}*"
        with broker_errors(self._servers):
            found = {name for client in self._servers.all() for name in client.scan_iter(pattern, 5000)}
        pieces = (name.partition("}") for name in found)
        return [(shard + "}", rest.removeprefix(part)) for shard, _, rest in pieces if rest.startswith(part)]


# Use a script because the full XINFO STREAM reply includes two entries, which may not be decodable as text.
_COUNTS = """
local reply, found = redis.call('XINFO', 'STREAM', KEYS[1]), {}
for i = 1, #reply, 2 do found[reply[i]] = reply[i + 1] end
return {found['last-entry'] and found['last-entry'][1] or '', found['entries-added'] - found['length']}
"""


def _has_missed_entries(tally: str | None, last_read: str, removed: int) -> bool:
    """Return whether a group's tally shows that more entries were removed than the group has passed."""
    if tally is None:
        return False
    position, passed, *_ = tally.split()
    return position == last_read and int(passed) < removed


def _read_plan(stored: str | None) -> ReshardPlan | None:
    return msgspec.json.decode(stored, type=ReshardPlan) if stored else None


def _ready(key: str) -> str:
    return f"{key}{DRAFT}:ready"
