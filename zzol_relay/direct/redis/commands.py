"""Build the Redis commands for direct events and parse the replies. Both direct publishers use this module."""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from zzol_relay.base.clock import Clock
from zzol_relay.base.config.settings import DEFAULT_STREAM_RETENTION, Settings, Stream
from zzol_relay.base.deployment.layouts import KnownLayouts
from zzol_relay.base.errors import (
    BrokerError,
    BrokerUnavailableError,
    InvalidEventError,
    PayloadTooLargeError,
    UnknownStreamError,
)
from zzol_relay.base.events.data import JsonText, encode_data
from zzol_relay.base.events.direct_fields import Fields, sender_fields, stored_form, tag_fields
from zzol_relay.base.events.event import DataCheck, Event, attribute_fields, entry_fields, validate
from zzol_relay.base.events.event_defaults import id_and_time
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.errors import describe, error_code, is_outage
from zzol_relay.base.redis.keys import ShardKeys, key_among
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.outbox.ordering import Mode
from zzol_relay.outbox.redis.publish_script import PUBLISH, PUBLISH_SHA

_log = get_logger("zzol_relay.direct")

_TRIM = read_script(__package__, "trim.lua")
_KEEPS_LONGER = -1
_TRIM_INTERVAL_ENTRIES = 100
"""Trim a shard at least once per this many entries. Redis deletes entries in whole blocks of this size."""


class Completion(Protocol):
    """A future-like object that receives an event's entry ID or a ``BrokerError``. Its methods must not raise.

    If ``done()`` returns True before the event is sent, the event is considered canceled and is skipped.
    """

    def done(self) -> bool: ...
    def set_result(self, entry_id: str, /) -> None: ...
    def set_exception(self, error: BrokerError, /) -> None: ...


@dataclasses.dataclass(slots=True)
class PreparedEvent:
    """A validated event that is ready to send.

    - ``key``: the Redis key of the target shard.
    - ``fields``: the entry's field names and values, alternating.
    - ``size``: the size of the data and any large extra fields, in bytes.
    - ``dedup_id``: the event ID if Redis must deduplicate the event, otherwise ''.
    - ``alias``: a second ID under which Redis deduplicates the event, or ''.
    - ``queued_at``: the ``time.monotonic()`` value at which the event was queued in a pipeline.
    """

    stream: Stream
    partition: str
    key: str
    fields: list[str | bytes]
    size: int
    dedup_id: str = ""
    alias: str = ""
    answer: Completion | None = None
    queued_at: float = 0.0
    trim: tuple[Any, ...] | None = None
    """If set, this object isn't an event, but holds the place of this trim command and its reply in a pipeline."""

    def add_fields(self, more: Fields) -> PreparedEvent:
        """Insert fields before ``data``, which always comes last.

        Their values count toward ``size``, because tags and sender information can be large.
        """
        self.fields[-2:-2] = more
        self.size += sum(map(len, more[1::2]))
        return self

    @property
    def cancelled(self) -> bool:
        return self.answer is not None and self.answer.done()


@dataclasses.dataclass(slots=True)
class _Trimmed:
    at: float
    entries_since: int = 0


class DirectCommands:
    """Builds the Redis command for each event.

    - ``complete`` fills in an event's ID and timestamp.
    - ``admit`` raises an exception if the named stream isn't currently accepting events.
    - ``check`` may reject an event because of its type or data, or remove keys from the data.
    """

    def __init__(
        self,
        settings: Settings,
        streams: Mapping[str, Stream],
        complete: Callable[[Event], Event],
        admit: Callable[[str], None],
        check: DataCheck,
        clock: Callable[[], Clock] = Clock,
    ) -> None:
        self._settings = settings
        layouts = streams if isinstance(streams, KnownLayouts) else KnownLayouts(settings.key_prefix, streams)
        self._layouts = layouts
        self._streams = layouts.declared
        self.keys = layouts.direct
        self._complete = complete
        self._admit = admit
        self._check = check
        self._clock = clock
        self._dedup_ms = str(round(settings.dedup_window * 1000))
        self._trimmed: dict[str, _Trimmed] = {}
        self._horizons: dict[str, str] = {}
        self._warned_streams: set[str] = set()

    def prepare(self, event: Event, once: bool = False, *, forwarded: bool = False) -> tuple[Event, PreparedEvent]:
        """Validate, complete and encode an event. Raise ``EventError`` if it is invalid.

        ``forwarded`` skips the ``check`` callback, because the hub has already checked the event's type and data.
        """
        validate(event)
        if once and event.event_id is None:
            raise InvalidEventError(
                "event_id", "once=True needs an event_id, to recognise the event when you repeat it"
            )
        stream = self._stream(event.stream)
        more: Fields = ()
        value = event.data
        if isinstance(value, bytes | bytearray | memoryview):
            text, more = stored_form(bytes(value))
            value = JsonText(text)
        limit = self._settings.max_payload_bytes
        data = encode_data(value, limit) if forwarded else self._check(event, value, limit)
        if more and data != text:
            raise InvalidEventError("data", "a declared type describes JSON, so its data can't be binary")
        if event.sender is not None:
            more += sender_fields(event.sender)
        if event.tags is not None:
            more += tag_fields(event.tags)
        self._admit(stream.name)
        event = self._complete(event)
        partition = event.partition
        fields = entry_fields(event, data, self._settings.source)
        key = key_among(self.keys.by_stream[stream.name], partition)
        prepared = PreparedEvent(stream, partition, key, fields, len(data))
        if once:
            prepared.dedup_id = str(event.event_id)
        if more:
            prepared.add_fields(more)
        return event, prepared

    def prepare_json(self, channel: str, type: str, data: bytes, more: Fields = ()) -> PreparedEvent:
        """Prepare an event like ``prepare``, but without the cost of creating an ``Event``.

        The caller must have checked that the channel is valid and has a key, that the type is a valid name, and that
        the data is JSON. ``more`` contains extra fields for the entry.
        """
        settings = self._settings
        clock = self._clock()
        if settings.tracing or not clock.is_real:
            _, prepared = self.prepare(Event(channel, type, JsonText(data)), forwarded=True)
            return prepared.add_fields(more)
        stream = self._stream(channel.partition(":")[0])
        if len(data) > settings.max_payload_bytes:
            raise PayloadTooLargeError(len(data), settings.max_payload_bytes)
        self._admit(stream.name)
        clock.has_dated_events = True
        id_, occurred_at = id_and_time()
        fields = attribute_fields(id_, occurred_at, channel, type, settings.source)
        fields += more
        fields += ("data", data)
        size = len(data)
        # The client and user fields (two names and two values) are too short to count. Further fields may be large.
        if len(more) > 4:
            size += sum(map(len, more))
        key = key_among(self.keys.by_stream[stream.name], channel)
        return PreparedEvent(stream, channel, key, fields, size)

    def locate(self, prepared: PreparedEvent) -> None:
        """Recompute the event's shard, in case the shard count has changed."""
        prepared.key = key_among(self.keys.by_stream[prepared.stream.name], prepared.partition)

    def _stream(self, name: str) -> Stream:
        stream = self._streams.get(name)
        if stream is None:
            raise UnknownStreamError(name, tuple(self._streams))
        return stream

    def xadd_command(self, prepared: PreparedEvent) -> tuple[Any, ...]:
        """Return the XADD command for the event."""
        if self._horizons and (horizon := self._horizons.pop(prepared.key, None)):
            return ("XADD", prepared.key, "MINID", "~", horizon, "*", *prepared.fields)
        return ("XADD", prepared.key, "*", *prepared.fields)

    def trim_if_due(self, prepared: PreparedEvent) -> tuple[Any, ...] | None:
        """Return a trim command to pipeline with the event, if one is due. Pass its reply to ``on_trim_reply``.

        Trimming uses a script because only Redis knows for sure whether the deployment still needs the old entries.
        """
        retention = prepared.stream.trim_ms
        if not retention or not self._is_time_to_trim(prepared.key, retention):
            return None
        return ("EVAL", _TRIM, "2", prepared.key, ShardKeys(prepared.key).shard, str(retention))

    def on_trim_reply(self, prepared: PreparedEvent, reply: object, entry: str) -> None:
        """Handle the reply to a trim command.

        After a NOPERM error, fall back to trimming in the next XADD, using this process's retention period. ``entry``
        is the ID of a newly added entry, which supplies Redis's current time, or '' if there is none.
        """
        if entry and isinstance(reply, Exception) and error_code(reply) == "NOPERM":
            now = int(entry.partition("-")[0])
            self._horizons[prepared.key] = str(max(0, now - prepared.stream.trim_ms))
        elif reply == _KEEPS_LONGER:
            self._warn_of_ignored_retention(prepared)

    def _warn_of_ignored_retention(self, prepared: PreparedEvent) -> None:
        """Warn once per stream that Redis keeps entries longer than this process asks it to.

        Only a process that hasn't read the relay's tables warns. For the others, ``status`` reports the conflict.
        """
        stream = prepared.stream
        is_unset = stream.retention is DEFAULT_STREAM_RETENTION
        if is_unset or self._layouts.has_read_settings or stream.name in self._warned_streams:
            return
        self._warned_streams.add(stream.name)
        _log.warning(
            "this process's retention setting is not applied: Redis keeps a longer retention, which other processes may"
            " need. To find out, this process would have to read their settings from the database",
            extra={
                "stream": stream.name,
                "retention": stream.retention,
                "fix": "start this relay with a database that has been migrated. Or, if no process needs the"
                " longer retention, run"
                f" 'HDEL {ShardKeys(prepared.key).shard} retention_ms' in Redis, and the same for each other shard",
            },
        )

    def _is_time_to_trim(self, key: str, retention_ms: int) -> bool:
        now = time.monotonic()
        last = self._trimmed.get(key)
        if last is None:
            # Skip the first event, so that a program that sends only one doesn't have to trim.
            self._trimmed[key] = _Trimmed(at=-math.inf)
            return False
        last.entries_since += 1
        # One tenth of the retention period, capped at one second.
        interval = 1.0 if retention_ms > 10_000 else retention_ms / 10_000
        if last.entries_since < _TRIM_INTERVAL_ENTRIES and now - last.at < interval:
            return False
        self._trimmed[key] = _Trimmed(now)
        return True

    def dedup_command(self, prepared: PreparedEvent, *, with_script: bool) -> tuple[Any, ...]:
        """Return a command that adds the entry unless Redis has already seen its event ID.

        Without ``with_script``, the command uses EVALSHA, which fails with NOSCRIPT if the script isn't cached.
        """
        # Mode.ONCE bypasses the channel's ordering, so it needs no epoch and doesn't update the channel's last sequence
        # number.
        keys = ShardKeys(prepared.key)
        seen = keys.seen(prepared.dedup_id)
        alias_seen = keys.seen(prepared.alias) if prepared.alias else seen
        script = ("EVAL", PUBLISH) if with_script else ("EVALSHA", PUBLISH_SHA)
        return (
            *script,
            "5", prepared.key, keys.shard, seen, keys.last_sequence(""), alias_seen,
            Mode.ONCE.value, "", "0", "0", self._dedup_ms, self._dedup_ms, *prepared.fields,
        )  # fmt: skip

    @staticmethod
    def entry_of(prepared: PreparedEvent, reply: str) -> tuple[str, bool]:
        """Return the entry ID from Redis's reply, and whether the entry is new rather than a duplicate."""
        if not prepared.dedup_id:
            return reply, True
        word, _, entry = reply.partition(" ")
        return entry, word == "PUBLISHED"


def error_from_reply(error: BaseException) -> BrokerError:
    """Convert a Redis error reply, which means that nothing was written, into the exception for the caller."""
    refuses_all = is_outage(error) or error_code(error) == "NOSCRIPT"
    kind = BrokerUnavailableError if refuses_all else BrokerError
    return kind(f"Redis refused the event; nothing was written: {describe(error)}")
