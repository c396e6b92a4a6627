"""Check whether Redis still has the events that the outbox published. All calls are synchronous and thread-safe."""

from __future__ import annotations

import enum
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from redis.exceptions import RedisError

from zzol_relay.base.batches import batched
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, error_code, is_missing_key
from zzol_relay.base.redis.connections.sync_client import exchange
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.base.redis.info import GroupInfo, group_infos
from zzol_relay.base.redis.keys import ShardKeys, logical_stream
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.recovery.losses.shard_state import EntryState, Holdings, PublishedEntry, ShardState, Witness

_REMEMBERED = read_script(__package__, "remembered.lua")
_VERIFY_ENTRIES = read_script(__package__, "verify_entries.lua")

MAX_ENTRIES_PER_CALL = 250
"""Keeps script calls short, because Redis blocks other clients while a script runs."""
# Use a script because a plain XRANGE would return the entry, which may contain binary data.
_HAS_ANY = "return #redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[2], 'COUNT', 1)"


class _Option(enum.Enum):
    """The mode argument of ``verify_entries.lua``, which is described in the script's header."""

    NONE = ""
    DESCRIBE = "describe"
    BY_AGE = "by-age"


class Lookup(NamedTuple):
    """The result of a lookup: the state of each requested entry, and the shard's ``newest`` entry."""

    states: list[EntryState]
    newest: Witness
    holdings: Holdings | None


class DedupState(NamedTuple):
    """Redis's deduplication state for an event.

    - ``entry_id``: the entry ID stored for the event, or '' if there is none.
    - ``last_sequence``: the channel's last sequence number, or 0 if there is none.
    - ``setback``: the time of the last lossy failover in milliseconds on the Redis clock, or 0 if none is recent.
    """

    entry_id: str
    last_sequence: int
    setback: int = 0


class Verifier:
    """Runs the loss check's queries in Redis.

    Methods that query several shards omit a shard from the result if its server returns an error or doesn't respond.
    """

    def __init__(self, servers: Servers) -> None:
        self._servers = servers

    def epochs(self, shards: Mapping[str, ShardState], retentions: Mapping[str, int]) -> dict[str, tuple[str, str]]:
        """Return each shard's epoch and the epoch's cause, starting a new epoch if the witness was lost.

        If a shard has lost its retention setting, restore it from ``retentions``.
        """
        commands = {
            key: epoch_command(
                key, state.witness.entry_id, seen_in=state.epoch, default_retention_ms=retentions.get(key)
            )
            for key, state in shards.items()
        }
        return {key: (epoch, cause) for key, (epoch, _, cause) in self._execute(commands).items()}

    def announce_loss(self, stream_key: str, entry_id: str) -> tuple[str, str] | None:
        """Start a new epoch to notify readers of the loss, unless one has started since this entry was added.

        Return the epoch and its cause, or None if the command fails.
        """
        reply = self._execute({stream_key: epoch_command(stream_key, entry_id)}).get(stream_key)
        return None if reply is None else (reply[0], reply[2])

    def look_up(
        self,
        wanted: Mapping[str, tuple[str, Iterable[Witness | PublishedEntry]]],
        *,
        describe: bool = False,
        shards: Mapping[str, int] | None = None,
    ) -> dict[str, Lookup]:
        """Look up at most ``MAX_ENTRIES_PER_CALL`` entries in each shard.

        ``wanted`` maps each shard to its expected epoch ('' for any) and the entries to look up. Shards in a different
        epoch are omitted from the result. If ``describe`` is set, the results include ``holdings``.

        ``shards`` is each stream's shard count according to the database. Without it, an entry that was moved by
        resharding and then trimmed is reported as possibly lost.
        """
        option = _Option.DESCRIBE if describe else _Option.NONE
        counts = shards or {}
        commands = {
            key: _verify_command(key, epoch, option, entries, shards=counts.get(logical_stream(key), 0))
            for key, (epoch, entries) in wanted.items()
        }
        return {key: _lookup(reply) for key, reply in self._execute(commands).items() if reply is not None}

    def states_by_age(self, stream_key: str, entries: Sequence[Witness]) -> list[EntryState]:
        """Look up entries, classifying a missing one as ``TRIMMED`` if it has expired and as ``ABSENT`` otherwise.

        May raise ``BrokerUnavailableError``.
        """
        states: list[EntryState] = []
        try:
            client = self._servers.of(stream_key)
            for some in batched(entries, MAX_ENTRIES_PER_CALL):
                command = _verify_command(stream_key, "", _Option.BY_AGE, some)
                (reply,) = exchange(client, [command])
                if isinstance(reply, Exception):
                    raise reply
                states += _lookup(reply).states
        except (RedisError, OSError) as error:
            self._servers.refresh()
            raise BrokerUnavailableError(f"cannot look for entries of {stream_key}: {describe(error)}") from error
        return states

    def groups(self, keys: Collection[str]) -> dict[str, dict[str, GroupInfo]]:
        """Return each shard's consumer groups."""
        try:
            replies = self._servers.ask([(key, ("XINFO", "GROUPS", key)) for key in keys])
        except RedisError:
            return {}
        found = {}
        for key, reply in zip(keys, replies, strict=True):
            if not isinstance(reply, Exception):
                found[key] = group_infos(reply)
            elif is_missing_key(reply):
                found[key] = {}
        return found

    def has_any(self, stream_key: str, first: str, last: str) -> bool | None:
        """Return whether the shard has an entry in this inclusive ID range, or None if the command fails."""
        command = ("EVAL", _HAS_ANY, "1", stream_key, first, last)
        count = self._execute({stream_key: command}).get(stream_key)
        return None if count is None else bool(count)

    def without_entries(self, ranges: Mapping[str, tuple[str, str]]) -> list[str]:
        """Return the shards that have no entry in their given ID range (inclusive)."""
        commands = {key: ("EVAL", _HAS_ANY, "1", key, first, last) for key, (first, last) in ranges.items()}
        return [key for key, count in self._execute(commands).items() if not count]

    def remembered(
        self, stream_key: str, events: Sequence[tuple[str, str]], sequence_ttl: float, *, last_setback: int
    ) -> list[DedupState]:
        """Return the deduplication state for each (event ID, channel) pair. May raise ``BrokerUnavailableError``.

        Sequence numbers stored before the stream's last lossy failover (``last_setback``) are ignored, even if Redis
        has no record of that failover.
        """
        keys = ShardKeys(stream_key)
        found: list[DedupState] = []
        for some in batched(events, MAX_ENTRIES_PER_CALL):
            names = [
                name
                for event_id, channel in some
                for name in (keys.seen(event_id), keys.last_sequence(channel), keys.setback_state(channel))
            ]
            script = ("EVAL", _REMEMBERED, str(1 + len(names)), keys.shard, *names)
            arguments = (str(round(sequence_ttl * 1000)), str(last_setback))
            values = self._execute({stream_key: (*script, *arguments)}).get(stream_key)
            if values is None:
                raise BrokerUnavailableError(f"cannot read the deduplication keys of {stream_key} from Redis")
            setback = int(values[0] or 0)
            for seen, last in zip(values[1::2], values[2::2], strict=True):
                found.append(DedupState(entry_id=seen, last_sequence=int(last or 0), setback=setback))
        return found

    def create_group(self, stream_key: str, name: str) -> str:
        """Create a consumer group at the start of a shard unless it exists. Return an error message, or '' if OK."""
        try:
            (reply,) = exchange(self._servers.of(stream_key), [("XGROUP", "CREATE", stream_key, name, "0", "MKSTREAM")])
        except RedisError as error:
            reply = error
        if isinstance(reply, Exception) and error_code(reply) != "BUSYGROUP":
            return describe(reply)
        return ""

    def _execute(self, commands: Mapping[str, tuple[Any, ...]]) -> dict[str, Any]:
        try:
            answers = dict(zip(commands, self._servers.ask(list(commands.items())), strict=True))
        except RedisError:
            answers = {}
        replies = {key: reply for key, reply in answers.items() if not isinstance(reply, Exception)}
        if len(replies) < len(commands):
            self._servers.refresh()
        return replies


def _verify_command(
    key: str, epoch: str, option: _Option, entries: Iterable[Witness | PublishedEntry], *, shards: int = 0
) -> tuple[str, ...]:
    pairs = itertools.chain.from_iterable((each.entry_id, each.mark) for each in entries)
    return ("EVAL", _VERIFY_ENTRIES, "2", key, ShardKeys(key).shard, epoch, option.value, str(shards), *pairs)


def _lookup(reply: Sequence[Any]) -> Lookup:
    states = [EntryState(letter) for letter in reply[0]]
    newest = Witness(reply[1], reply[2])
    if len(reply) == 3:
        return Lookup(states, newest, None)
    now, first, last_id, trim_ms, groups, resharded_to = reply[3:]
    needs = None if groups is None else dict(zip(groups[::2], groups[1::2], strict=True))
    holdings = Holdings(
        now_ms=int(now), first=first, last_id=last_id, needs=needs, trim_ms=int(trim_ms), resharded_to=int(resharded_to)
    )
    return Lookup(states, newest, holdings)
