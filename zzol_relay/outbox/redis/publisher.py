"""Publish outbox events through ``publish.lua``. For direct events, see ``direct/redis``.

The publisher is synchronous. It reports what Redis did with each event, and determines whether an error affects one
event, its shard or all of Redis. It also tracks each shard's *epoch*, a fencing token that changes whenever the shard
may have lost data.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import msgspec
import redis
from redis.exceptions import RedisError, ResponseError

from zzol_relay.base.batches import batched
from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.effective_settings.rules import EffectiveSettings
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.event import ORIGIN, Event, entry_fields
from zzol_relay.base.events.event_defaults import complete
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.cluster import Servers
from zzol_relay.base.redis.connections.errors import describe, error_code, is_outage
from zzol_relay.base.redis.connections.redis_py_versions import get_connection
from zzol_relay.base.redis.connections.sync_client import OpenConnections, exchange
from zzol_relay.base.redis.epochs import EpochCause, epoch_command, loss_reason
from zzol_relay.base.redis.formats import FORMAT_ERROR_CODE, format_command
from zzol_relay.base.redis.keys import ShardKeys, stream_keys
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.base.telemetry import DataLossDetected, Observer
from zzol_relay.outbox.ordering import Mode, OutgoingEvent
from zzol_relay.outbox.redis.outcome import Outcome, OutcomeKind
from zzol_relay.outbox.redis.publish_script import PUBLISH, PUBLISH_SHA

_log = get_logger("zzol_relay.streams")

_DECIDED = frozenset({OutcomeKind.PUBLISHED, OutcomeKind.DUPLICATE, OutcomeKind.UNAVAILABLE})
_KINDS = {kind.value: kind for kind in OutcomeKind}
_MAX_EVENTS_PER_CALL = 100
"""Maximum number of events per script call, since Redis blocks other clients while a script runs."""
_MAX_BYTES_PER_CALL = 256 * 1024
"""Maximum payload bytes per script call.

A larger event is sent alone, so that it can't cause other events to fail if Redis rejects the call as too large.
"""
_FORGET = read_script(__package__, "forget.lua")


class OutboxPublisher:
    """Sends events to Redis in pipelines. Thread-safe.

    On a cluster, each node gets its own pipeline, and Redis counts as unavailable if any of those nodes is down.

    When it reads epochs, the publisher also increases the retention period stored in Redis for each of ``streams`` if
    it is too short. The required period comes from the effective settings, falling back to the stream's own.
    ``streams`` may be a live view.

    If ``catch_up`` is given, it is called after new epochs are read, and they only take effect once they are passed to
    ``activate_epochs``. This lets ``DeploymentView`` check for resharding first.
    """

    def __init__(
        self,
        settings: Settings,
        streams: Collection[Stream] = (),
        observe: Observer = lambda event: None,
        catch_up: Callable[[], object] | None = None,
        effective_settings: Callable[[], EffectiveSettings] = EffectiveSettings,
    ) -> None:
        self.servers = Servers(settings.redis_url, timeout=settings.redis_timeout, on_connect=self._check_epochs)
        """The publisher's Redis connections, which are also used for operators' searches."""
        self._open = None if self.servers.single is None else OpenConnections(self.servers.single)
        self._dedup_ms = str(round(settings.dedup_window * 1000))
        self._sequence_ms = str(round(settings.sequence_ttl * 1000))
        self._streams = streams
        self._effective_settings = effective_settings
        self._catch_up = catch_up or (lambda: self.activate_epochs(self.latest_epochs()))
        self._settings = settings
        self._observe = observe
        self._lock = threading.Lock()
        self._epochs: dict[str, str | None] = {}
        self._usable: Mapping[str, str] = {}
        self._reported: dict[str, str] = {}
        self.origin = ""
        """The ID of the source database, which is added to each entry. Empty until it is known."""

    def epoch(self, stream_key: str) -> str | None:
        """Return the epoch to send with a shard's events, or None before the first ``refresh_epochs``."""
        return self._usable.get(stream_key)

    def epochs(self) -> Mapping[str, str]:
        """Return a snapshot of the epochs to send with events, by shard."""
        return self._usable

    def latest_epochs(self) -> dict[str, str]:
        """Return each shard's most recently read epoch, which may not be in use yet."""
        return {key: epoch for key, epoch in list(self._epochs.items()) if epoch is not None}

    def activate_epochs(self, epochs: Mapping[str, str]) -> None:
        """Start sending events with these epochs, ignoring any that have been superseded."""
        with self._lock:
            still_latest = {key: epoch for key, epoch in epochs.items() if self._epochs[key] == epoch}
            self._usable = {**self._usable, **still_latest}

    def refresh_epochs(self, stream_keys: Iterable[str] = (), *, catch_up: bool = True) -> None:
        """Read the epochs of the given shards and all known shards. May raise ``BrokerUnavailableError``."""
        keys = self._known_keys(stream_keys)
        try:
            for client, indexes in self.servers.split(keys):
                connection = get_connection(client.connection_pool)
                try:
                    self._read_epochs(connection, [keys[index] for index in indexes])
                finally:
                    client.connection_pool.release(connection)
        except RedisError as error:
            self.servers.refresh()
            raise BrokerUnavailableError(f"cannot read the epochs from Redis: {describe(error)}") from error
        if catch_up and self.latest_epochs() != self._usable:
            self._catch_up()

    def report_loss(self, stream_key: str, epoch: str, cause: str) -> None:
        """Notify the observers, once per epoch, that this epoch began with a data loss."""
        with self._lock:
            before = self._reported.get(stream_key)
            self._reported[stream_key] = epoch
        if before != epoch and cause != EpochCause.UNDONE:
            _log.debug("a shard lost data", extra={"stream_key": stream_key, "reason": loss_reason(cause)})
            self._observe(DataLossDetected(stream_key, loss_reason(cause), epoch))

    def _known_keys(self, more: Iterable[str] = ()) -> list[str]:
        for key in (*self._retentions(), *more):
            self._epochs.setdefault(key, None)
        return list(self._epochs)

    def _retentions(self) -> dict[str, int]:
        """Return each shard's retention period in milliseconds."""
        effective_settings = self._effective_settings()
        retentions: dict[str, int] = {}
        for stream in self._streams:
            trimming = effective_settings.trimming_of(stream.name) or stream
            keys = stream_keys(self._settings.key_prefix, stream.name, stream.shards)
            retentions |= dict.fromkeys(keys, trimming.trim_ms)
        return retentions

    def test_write(self, on_full: Callable[[], None] = lambda: None) -> None:
        """Raise ``BrokerUnavailableError`` unless Redis accepts events.

        If Redis is out of memory, call ``on_full`` before raising the exception.
        """
        try:
            keys = self._known_keys()
            if not keys:
                for client in self.servers.all():
                    client.ping()
                return
            for client, indexes in self.servers.split(keys):
                self._try_to_publish(client, keys[indexes[0]])
        except (RedisError, OSError) as error:
            self.servers.refresh()
            if error_code(error) == "OOM":
                on_full()
            raise BrokerUnavailableError(f"Redis does not accept events: {describe(error)}") from error

    def publish(self, events: Sequence[OutgoingEvent]) -> list[Outcome]:
        """Send the events in a pipeline, in order within each shard, and return their outcomes. This never raises.

        A failed event doesn't stop later ones from being sent. In NEXT mode, the script defers its successors, which
        keeps the channel in order.
        """
        replies = self._send(events)
        errors = [i for i, reply in enumerate(replies) if not isinstance(reply, Outcome)]
        if not errors:
            return replies
        unsent = [i for i in errors if error_code(replies[i]) in ("NOSCRIPT", "MOVED", "ASK")]
        if unsent:
            # These events weren't written, because the script isn't cached or the cluster has moved the slot. Resend
            # them in the same order, using EVAL instead of EVALSHA.
            self.servers.refresh()
            again = self._send([events[i] for i in unsent], with_script=True)
            for i, reply in zip(unsent, again, strict=True):
                replies[i] = reply
        outcomes = [_outcome(reply) for reply in replies]
        if any(outcome.kind is OutcomeKind.UNAVAILABLE for outcome in outcomes):
            self.servers.refresh()
        # Only blame the event for an error if its shard passes a test write right afterwards.
        shard_problem = functools.cache(self.shard_problem)
        for i, outcome in enumerate(outcomes):
            if outcome.kind is OutcomeKind.EVENT_REFUSED:
                outcomes[i] = shard_problem(events[i].stream_key) or outcome
        return outcomes

    def publish_within(self, events: Sequence[OutgoingEvent], seconds: float) -> list[Outcome]:
        """Publish in a single round trip over an already open connection, waiting at most ``seconds``.

        Events that need more than that are UNDECIDED. On a cluster, all events are UNDECIDED.
        """
        if self._open is None:
            replies = None
        elif len(events) == 1:
            # Fast path: most commits have a single event, and the application is waiting.
            replies = self._open.exchange([self._pack(events)], seconds)
        else:
            calls = _calls(events)
            replies = self._open.exchange([self._pack([events[i] for i in call]) for call in calls], seconds)
            if replies:
                replies = _by_event(calls, replies)
        if replies is None:
            return [Outcome(OutcomeKind.UNDECIDED) for _ in events]
        outcomes = map(_outcome, replies)
        return [outcome if outcome.kind in _DECIDED else Outcome(OutcomeKind.UNDECIDED) for outcome in outcomes]

    def open_connection(self) -> None:
        """Open another connection for ``publish_within``. May raise ``BrokerUnavailableError``."""
        try:
            if self._open is not None:
                self._open.open()
        except (RedisError, OSError) as error:
            raise BrokerUnavailableError(f"cannot connect to Redis: {describe(error)}") from error

    def shorten_dedup_ttl(self, events: Iterable[tuple[str, str]]) -> None:
        """Shorten the TTL of these events' deduplication keys to ``dedup_window``, now that their rows are marked.

        Until then the TTL is ``sequence_ttl``, so that Redis still detects a duplicate if an event is resent long after
        its first sender died. ``events`` contains (stream key, event ID) pairs. This never raises.
        """
        ids_by_shard: dict[str, list[str]] = {}
        for key, event_id in events:
            ids_by_shard.setdefault(key, []).append(event_id)
        calls = [(key, some) for key, ids in ids_by_shard.items() for some in batched(ids, _MAX_EVENTS_PER_CALL)]
        forget = [
            ("EVAL", _FORGET, str(len(ids)), *map(ShardKeys(key).seen, ids), self._dedup_ms) for key, ids in calls
        ]
        self._exchange([key for key, _ in calls], lambda index: forget[index])

    def has_dedup_keys(self, events: Sequence[tuple[str, str]]) -> list[bool]:
        """Return whether Redis has a deduplication key for each (stream key, event ID) pair. Errors yield False."""
        commands = [("GET", ShardKeys(key).seen(event_id)) for key, event_id in events]
        replies = self._exchange([key for key, _ in events], lambda index: commands[index])
        return [isinstance(reply, str) for reply in replies]

    def close(self) -> None:
        """Close every connection."""
        self.servers.close()

    def _send(self, events: Sequence[OutgoingEvent], *, with_script: bool = False) -> list[Any]:
        calls = _calls(events)
        replies = self._exchange(
            [events[call[0]].stream_key for call in calls],
            lambda index: self._pack([events[i] for i in calls[index]], with_script=with_script),
        )
        return _by_event(calls, replies)

    def _exchange(self, keys: Sequence[str], command: Callable[[int], tuple[Any, ...]]) -> list[Any]:
        """Send ``command(index)`` for each key, in one pipeline per server. Return a reply or an error for each."""
        try:
            return self.servers.ask_lazily(keys, command)
        except RedisError as error:
            return [error] * len(keys)

    def _pack(
        self, rows: Sequence[OutgoingEvent], *, with_script: bool = False, shard_hash: str = ""
    ) -> tuple[Any, ...]:
        """Build the command for one script call. All rows must belong to the same shard.

        If ``shard_hash`` is given, the script reads that key instead of the shard's own hash.
        """
        shard = ShardKeys(rows[0].stream_key)
        keys = [shard.stream, shard_hash or shard.shard]
        events: list[list[str | bytes]] = []
        for row in rows:
            assert row.data is not None
            event = row.event
            mode = row.mode
            fields = entry_fields(event, row.data, self._settings.source, self._extra_fields(row))
            # A restored event's row is already marked as published, so use the shorter TTL right away.
            dedup_ttl_ms = self._dedup_ms if mode is Mode.RESTORE else self._sequence_ms
            # Looking up the formatted ID is faster than formatting the UUID again.
            event_id = str(fields[fields.index("id") + 1])
            seen = shard.seen(event_id)
            third_key = shard.seen(event_id, row.replays) if mode is Mode.REPLAY else shard.setback_state(event.channel)
            before = row.prev_sequence or 0
            second_key = shard.last_sequence(event.channel)
            if mode is Mode.HEAD:
                before = row.min_last_sequence
            elif mode is Mode.REPLAY:
                before = 0
                if (earlier := row.earlier_replay) is not None:
                    before = 1
                    second_key = shard.seen(str(earlier.event_id), earlier.replays)
            keys += (seen, second_key, third_key)
            order = (mode.value, row.epoch, str(event.sequence or 0), str(before))
            events.append([*order, dedup_ttl_ms, self._sequence_ms, *fields])
        script = ("EVAL", PUBLISH) if with_script else ("EVALSHA", PUBLISH_SHA)
        if len(events) == 1:
            return (*script, str(len(keys)), *keys, *events[0])
        # Pass the payloads as separate arguments, because Redis's MessagePack library has no binary type.
        data = [each.pop() for each in events]
        return (*script, str(len(keys)), *keys, msgspec.msgpack.encode(events), *data)

    def _extra_fields(self, row: OutgoingEvent) -> list[str]:
        """Return the entry fields that the outbox adds to an event, as a flat list of names and values."""
        marks: list[str] = []
        if row.prev_sequence is not None:
            marks += ("prevsequence", str(row.prev_sequence))
        if row.mode is Mode.RESTORE:
            marks += ("restored", "true", "restoredfrom", row.former_entry_ids)
        elif row.former_entry_ids:
            marks += ("formerids", row.former_entry_ids)
        if row.replays and self._effective_settings().on_dead_letter(self._settings) == "skip":
            marks += ("replay", str(row.replays))
        if self.origin:
            marks += (ORIGIN, self.origin)
        return marks

    def shard_problem(self, key: str) -> Outcome | None:
        """Probe a shard, and return the reason it can't accept events, or None if it can."""
        try:
            client = self.servers.of(key)
            self._try_to_publish(client, key)
        except (RedisError, OSError) as error:
            return Outcome(OutcomeKind.UNAVAILABLE, describe(error))
        replies = exchange(client, [
            # Trims nothing, but fails if the key is not a stream.
            ("XTRIM", key, "MINID", "~", "0"),
            ("HGET", ShardKeys(key).shard, "epoch"),
            # No entry has the ID 0-0, so this only checks the shard's own format version.
            format_command(key, "0-0"),
        ])  # fmt: skip
        for reply in replies:
            if isinstance(reply, ResponseError) and not is_outage(reply):
                return Outcome(OutcomeKind.SHARD_UNUSABLE, describe(reply))
            if isinstance(reply, Exception):
                return Outcome(OutcomeKind.UNAVAILABLE, describe(reply))
        return None

    def _try_to_publish(self, client: redis.Redis, key: str) -> None:
        """Try the publish script on the shard's server, and raise the error if the server can't accept events.

        The script is given a scratch key that isn't a stream, so on a healthy server XADD fails with WRONGTYPE and no
        entry is written. It reads the real shard's hash, so that it also runs the commands that trimming needs.
        """
        scratch = ShardKeys(key).test_write
        row = OutgoingEvent(0, complete(Event("probe", "probe")), b"1", scratch, mode=Mode.RESTORE)
        set_scratch = ("SET", scratch, "1", "PX", "1000")
        shard_hash = ShardKeys(key).shard
        replies = exchange(client, [set_scratch, self._pack([row], shard_hash=shard_hash)])
        if error_code(replies[-1]) == "NOSCRIPT":
            replies = exchange(client, [set_scratch, self._pack([row], with_script=True, shard_hash=shard_hash)])
        for reply in replies:
            # An unknown format affects only this shard, not its server.
            if isinstance(reply, Exception) and error_code(reply) not in ("WRONGTYPE", FORMAT_ERROR_CODE):
                raise reply

    def _check_epochs(self, connection: Any) -> None:
        # A new connection may reach a Redis that came back empty or with older data. Its shards must get new epochs
        # before they receive any event whose order was checked under the old ones.
        self._read_epochs(connection, [key for key in self.latest_epochs() if self.servers.holds(connection, key)])

    def _read_epochs(self, connection: Any, keys: Sequence[str]) -> None:
        retentions = self._retentions()
        for key in keys:
            connection.send_command(*epoch_command(key, "", retention_ms=retentions.get(key)))
            try:
                epoch, _, cause = connection.read_response()
            except ResponseError as error:
                # The shard's hash was overwritten by another program or a newer release. Skip the shard, so that only
                # its own events have to wait.
                if error_code(error) in ("WRONGTYPE", FORMAT_ERROR_CODE):
                    continue
                raise
            with self._lock:
                before = self._epochs[key]
                self._epochs[key] = epoch
            # A Redis restart doesn't always lose data, so leave that case to the loss check.
            has_changed = before not in (None, epoch)
            if has_changed and cause != EpochCause.RESTART:
                self.report_loss(key, epoch, cause)


def _calls(events: Sequence[OutgoingEvent]) -> list[list[int]]:
    """Group the events into script calls, and return the event indexes for each call."""
    calls: list[list[int]] = []
    latest: dict[str, tuple[list[int], int]] = {}
    for index, row in enumerate(events):
        size = len(row.data or b"")
        call, free_bytes = latest.get(row.stream_key) or ([], -1)
        if size > free_bytes or len(call) == _MAX_EVENTS_PER_CALL:
            call = []
            free_bytes = _MAX_BYTES_PER_CALL
            calls.append(call)
        call.append(index)
        latest[row.stream_key] = call, free_bytes - size
    return calls


def _by_event(calls: Sequence[Sequence[int]], replies: Sequence[Any]) -> list[Any]:
    """Return an outcome or error for each event. If a whole call failed, all of its events get that error."""
    results: list[Any] = [None] * sum(map(len, calls))
    for call, reply in zip(calls, replies, strict=True):
        added = None
        each_event = reply if isinstance(reply, list) else [reply] * len(call)
        for index, result in zip(call, each_event, strict=True):
            if not isinstance(result, str):
                results[index] = result
                continue
            outcome = _outcome(result)
            results[index] = outcome
            if outcome.kind is OutcomeKind.PUBLISHED:
                if added is not None:
                    added.is_covered = True
                added = outcome
    return results


def _outcome(reply: Any) -> Outcome:
    if isinstance(reply, Outcome):
        return reply
    if isinstance(reply, str):
        word, _, detail = reply.partition(" ")
        kind = _KINDS[word]
        if kind is OutcomeKind.PAST:
            last_sequence, _, last_setback = detail.partition(" ")
            return Outcome(kind, last_sequence, last_setback=int(last_setback or 0))
        return Outcome(kind, detail)
    if error_code(reply) == FORMAT_ERROR_CODE:
        return Outcome(OutcomeKind.SHARD_UNUSABLE, describe(reply))
    unavailable = not error_code(reply) or is_outage(reply)
    return Outcome(OutcomeKind.UNAVAILABLE if unavailable else OutcomeKind.EVENT_REFUSED, describe(reply))
