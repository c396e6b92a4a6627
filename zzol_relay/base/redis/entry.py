"""The entries that subscriptions, consumers and requests give you."""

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
    """One entry of a stream.

    - ``id`` is its entry id. ``milliseconds`` is when Redis added it, in Unix time by Redis's clock.
    - ``channel`` and ``type`` are those of the event, and ``data`` is its JSON as bytes. ``Entry.json`` decodes it.
    - ``key`` is ``ABCD`` for the channel ``room:ABCD``, and None if the channel has no key.

    Other programs may write entries too. If one is not an event of ours, the attributes are empty or have defaults.
    """

    __slots__ = ("_by_name", "_repeat", "channel", "data", "id", "key", "milliseconds", "type")

    def __init__(self, id: str, raw: Sequence[bytes]) -> None:
        # The names stay bytes, because decoding all of them for each entry is slow.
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
        """All fields by name. Bytes of a name that are not UTF-8 are escaped."""
        return {name.decode(errors="backslashreplace"): value for name, value in self._by_name.items()}

    @property
    def event_id(self) -> str:
        """The event's id."""
        return self._text(b"id")

    @property
    def sequence(self) -> int | None:
        """The event's number in its channel. None for direct events, unless the publisher gave one."""
        return self._number(b"sequence")

    @property
    def schema_version(self) -> int:
        """The version of the data's schema; 1 by default."""
        return self._number(b"schemaversion") or 1

    @property
    def time(self) -> str:
        """When the event occurred: RFC 3339, in UTC."""
        return self._text(b"time")

    @property
    def correlation_id(self) -> str | None:
        """The id that all events of one operation share, if there is one."""
        return self._text(b"correlationid") or None

    @property
    def causation_id(self) -> str | None:
        """The id of the event that caused this one, if there is one."""
        return self._text(b"causationid") or None

    @property
    def latest(self) -> str | None:
        """The kind of a "latest only" event. A newer one of the same channel and kind may replace it."""
        return self._text(b"latest") or None

    @property
    def sender(self) -> ClientInfo | None:
        """The WebSocket client that has sent the event, with its ``user``. None for events of the backend."""
        return sender_of(self._get)

    @property
    def tags(self) -> dict[str, str] | None:
        """The tags that its publisher gave it for WebSocket clients, if there are any."""
        return tags_of(self._get)

    @property
    def data_bytes(self) -> bytes:
        """The bytes that were sent. For binary data, ``data`` is ``{"b64data": "..."}``; otherwise it is the same."""
        return bytes_of(self.data, self._get)

    @property
    def replayed(self) -> bool:
        """Whether an operator sent the event again: a dead letter, or an event that Redis had lost."""
        fields = self._by_name
        return (b"replay" in fields and b"reusedsequence" not in fields) or b"restored" in fields

    @property
    def mark(self) -> object:
        """A value that distinguishes entries with the same id: the event's id, or else a hash of all fields."""
        return self._by_name.get(b"id") or hash(tuple(self._by_name.items()))

    # old_names.attach() wraps reply(): old calls go to compat.events.reply.
    def reply(self, type: str, data: Any = None, **changes: Any) -> Event:
        """Make an event that answers this one; see ``Event.reply``. Raises ``InvalidEventError`` if the entry is not an
        event of ours."""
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
        """The event's data, decoded. Raises ``ValueError`` if it is not JSON."""
        try:
            return decode_data(self.data)
        except ValueError:
            pass
        # Other programs may write NaN, or half a surrogate pair.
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
        # Any program may have written the field. An exception here would make a listener miss its whole batch.
        value = self._by_name.get(name)
        try:
            return None if value is None else int(value)
        except ValueError:
            return None


# Only the library uses the functions below. As methods they would be public, like ``Entry`` itself.


def former_ids(entry: Entry) -> list[str]:
    """The entries of this event that Redis has lost, the newest first. Empty unless a repair has added the entry."""
    if b"formerids" not in entry._by_name:
        return []
    return _ENTRY_ID.findall(entry._text(b"formerids"))


def has_tags_or_bytes(entry: Entry) -> bool:
    """Whether the entry has tags or binary data. Much faster than decoding them."""
    fields = entry._by_name
    return b"publicationtags" in fields or b"dataencoding" in fields


def with_data(entry: Entry, data: bytes) -> Entry:
    """A copy with other data, also in its ``fields``."""
    changed = copy.copy(entry)
    changed.data = data
    changed._by_name = entry._by_name | {b"data": data}
    return changed


def previous_sequence(entry: Entry) -> int | None:
    """The sequence before this recorded event in its channel, 0 for the first. None for direct events."""
    return entry._number(b"prevsequence")


def origin_of(entry: Entry) -> str:
    """Which database the event was recorded in. '' for direct events."""
    return entry._text(b"zzolorigin")


def source_of(entry: Entry) -> str:
    """The setting ``source`` of the process that has sent it."""
    return entry._text(b"source")


def has_reused_sequence(entry: Entry) -> bool:
    """Whether an event that the database has lost may have had this sequence."""
    return b"reusedsequence" in entry._by_name


def is_first_sending(entry: Entry) -> bool:
    """Whether the outbox has sent this event in the order of its channel, and neither for a repair nor an operator."""
    fields = entry._by_name
    return b"prevsequence" in fields and b"formerids" not in fields and not entry.replayed


def is_republished(entry: Entry) -> bool:
    """Whether an operator's ``republish`` has added it."""
    return b"restored" in entry._by_name


def is_repeat(entry: Entry) -> bool:
    """Whether a repair has added an event that the live reader has had, or that is older than the reader."""
    return entry._repeat


def mark_as_repeat(entry: Entry) -> None:
    """Make ``is_repeat`` true for this entry."""
    entry._repeat = True
