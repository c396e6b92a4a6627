"""Stream entries, as returned by subscriptions, consumers and requests."""

from __future__ import annotations

import copy
import json
import re
import uuid
from collections.abc import Sequence
from typing import Any

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.events.data import decode_data
from zzol_relay.base.events.direct_fields import bytes_of, sender_of, tags_of
from zzol_relay.base.events.event import Event
from zzol_relay.base.redis.formats import check_format

_ENTRY_ID = re.compile(r"\b[0-9]{1,20}-[0-9]{1,20}\b")


class Entry:
    """An event as stored in a Redis stream.

    Other programs can write to the stream too. If an entry isn't a relay event, its missing attributes are empty or
    have default values.

    Attributes:
        id: The Redis entry ID.
        milliseconds: When Redis added the entry, in Unix milliseconds according to the Redis clock.
        channel: The event's channel.
        key: The channel's key, such as ``ABCD`` for ``room:ABCD``, or None if the channel has no key.
        type: The event's type.
        data: The event's data as JSON-encoded bytes. Use ``Entry.json`` to decode it.
    """

    __slots__ = ("_by_name", "_repeat", "channel", "data", "id", "key", "milliseconds", "type")

    def __init__(self, id: str, raw: Sequence[bytes]) -> None:
        # Keep the field names as bytes, because decoding them for every entry is slow.
        pairs = iter(raw)
        by_name = dict(zip(pairs, pairs, strict=False))
        self._by_name = by_name
        if by_name.get(b"zzolformat", b"1") != b"1":
            check_format(by_name[b"zzolformat"], entry_id=id)
        self._repeat = False
        self.id = id
        self.milliseconds = int(id.partition("-")[0])
        self.channel = by_name.get(b"subject", b"").decode("utf-8", "replace")
        self.key = self.channel.partition(":")[2] or None
        self.type = by_name.get(b"type", b"").decode("utf-8", "replace")
        self.data = by_name.get(b"data", b"null")

    @property
    def fields(self) -> dict[str, bytes]:
        """All of the entry's fields by name. Invalid UTF-8 in a field name is backslash-escaped."""
        return {name.decode(errors="backslashreplace"): value for name, value in self._by_name.items()}

    @property
    def event_id(self) -> str:
        """The event's ID."""
        return self._text(b"id")

    @property
    def sequence(self) -> int | None:
        """The event's sequence number in its channel. None for a direct event, unless the publisher supplied one."""
        return self._number(b"sequence")

    @property
    def schema_version(self) -> int:
        """The version of the data's schema; 1 by default."""
        return self._number(b"schemaversion") or 1

    @property
    def time(self) -> str:
        """When the event occurred, as an RFC 3339 timestamp in UTC."""
        return self._text(b"time")

    @property
    def correlation_id(self) -> str | None:
        """The ID shared by all events in the same operation, if any."""
        return self._text(b"correlationid") or None

    @property
    def causation_id(self) -> str | None:
        """The ID of the event that caused this one, if any."""
        return self._text(b"causationid") or None

    @property
    def latest(self) -> str | None:
        """The kind of a "latest only" event, or None. A newer event with the same channel and kind may replace it."""
        return self._text(b"latest") or None

    @property
    def sender(self) -> ClientInfo | None:
        """The WebSocket client that sent the event, including its ``user``. None if the backend sent the event."""
        return sender_of(self._get)

    @property
    def tags(self) -> dict[str, str] | None:
        """The tags that the publisher attached for WebSocket clients, if any."""
        return tags_of(self._get)

    @property
    def data_bytes(self) -> bytes:
        """The original payload. Same as ``data``, except that ``data`` wraps binary data as ``{"b64data": "..."}``."""
        return bytes_of(self.data, self._get)

    @property
    def replayed(self) -> bool:
        """Whether an operator resent the event, by replaying a dead letter or republishing after Redis data loss."""
        fields = self._by_name
        return (b"replay" in fields and b"reusedsequence" not in fields) or b"restored" in fields

    @property
    def mark(self) -> object:
        """A fingerprint that distinguishes entries with the same entry ID.

        This is the event ID, or a hash of all fields if the entry has no event ID.
        """
        return self._by_name.get(b"id") or hash(tuple(self._by_name.items()))

    def reply(self, type: str, data: Any = None, **changes: Any) -> Event:
        """Create an event that replies to this one. See ``Event.reply``.

        Raises ``InvalidEventError`` if the entry isn't a relay event.
        """
        try:
            event_id = uuid.UUID(self.event_id)
        except ValueError:
            raise InvalidEventError("event_id", f"{self.event_id!r} of entry {self.id} is not an event id") from None
        cause = Event(
            self.channel,
            self.type,
            event_id=event_id,
            correlation_id=self.correlation_id,
            traceparent=self._text(b"traceparent") or None,
        )
        return cause.reply(type, data, **changes)

    def json(self) -> Any:
        """Decode and return the event's data. Raises ``ValueError`` if it isn't valid JSON."""
        try:
            return decode_data(self.data)
        except ValueError:
            pass
        # Fall back to the more lenient standard parser, since other programs may write NaN or lone surrogates.
        try:
            return json.loads(self.data)
        except RecursionError:
            raise ValueError("the data is nested too deeply") from None

    def __repr__(self) -> str:
        return f"Entry({self.id}, {self.channel}, {self.type})"

    def _get(self, name: str) -> bytes | None:
        return self._by_name.get(name.encode())

    def _text(self, name: bytes) -> str:
        return self._by_name.get(name, b"").decode("utf-8", "replace")

    def _number(self, name: bytes) -> int | None:
        # Another program may have written an invalid value. Raising here would make a listener miss its whole batch.
        value = self._by_name.get(name)
        try:
            return None if value is None else int(value)
        except ValueError:
            return None


# These internal helpers are functions because methods on ``Entry`` would become part of the public API.


def former_ids(entry: Entry) -> list[str]:
    """Return the IDs of this event's lost entries, newest first. Only entries added by a repair have any."""
    if b"formerids" not in entry._by_name:
        return []
    return _ENTRY_ID.findall(entry._text(b"formerids"))


def ids_before_republish(entry: Entry) -> list[str]:
    """Return the IDs of this event's earlier entries, newest first. Only entries added by ``republish`` have any."""
    return _ENTRY_ID.findall(entry._text(b"restoredfrom"))


def has_tags_or_bytes(entry: Entry) -> bool:
    """Return whether the entry has tags or binary data. This is much faster than decoding them."""
    fields = entry._by_name
    return b"publicationtags" in fields or b"dataencoding" in fields


def with_data(entry: Entry, data: bytes) -> Entry:
    """Return a copy of the entry with its data replaced, in both ``data`` and ``fields``."""
    changed = copy.copy(entry)
    changed.data = data
    changed._by_name = entry._by_name | {b"data": data}
    return changed


def previous_sequence(entry: Entry) -> int | None:
    """Return the sequence number of the channel's previous event: 0 if there is none, or None for a direct event."""
    return entry._number(b"prevsequence")


def is_numbered_direct(entry: Entry) -> bool:
    """Return whether this is a direct event with a sequence number."""
    fields = entry._by_name
    return b"sequence" in fields and b"prevsequence" not in fields


def origin_of(entry: Entry) -> str:
    """Return the origin, which identifies the database that recorded the event, or '' for a direct event."""
    return entry._text(b"zzolorigin")


def source_of(entry: Entry) -> str:
    """Return the ``source`` setting of the process that sent the entry."""
    return entry._text(b"source")


def has_reused_sequence(entry: Entry) -> bool:
    """Return whether the entry may share its sequence number with an undone event (one whose commit was lost)."""
    return b"reusedsequence" in entry._by_name


def is_first_sending(entry: Entry) -> bool:
    """Return whether this is a recorded event published in channel order, not resent by a repair or an operator."""
    fields = entry._by_name
    return b"prevsequence" in fields and b"formerids" not in fields and not entry.replayed


def is_republished(entry: Entry) -> bool:
    """Return whether an operator added the entry by running ``republish``."""
    return b"restored" in entry._by_name


def is_repeat(entry: Entry) -> bool:
    """Return whether a repair resent an event that the live reader has already seen, or that predates the reader."""
    return entry._repeat


def mark_as_repeat(entry: Entry) -> None:
    """Make ``is_repeat`` true for this entry."""
    entry._repeat = True
