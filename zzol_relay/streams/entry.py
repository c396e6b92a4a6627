"""The entries that subscriptions, consumers and requests give you."""

from __future__ import annotations

import json
import uuid
from collections.abc import Sequence
from typing import Any

from zzol_relay.core.errors import InvalidEventError
from zzol_relay.core.events import Event

__all__ = ["Entry"]


class Entry:
    """One entry of a stream. ``id`` is its entry id.

    Other programs may write entries too. If one is not an event of ours, the attributes are empty or have defaults.
    """

    __slots__ = ("_by_name", "_channel", "_raw", "id")

    def __init__(self, id: str, raw: Sequence[bytes]) -> None:
        self.id = id
        self._raw = raw
        self._channel = ""
        self._by_name: dict[bytes, bytes] | None = None

    @property
    def fields(self) -> dict[str, bytes]:
        """All fields by name. Bytes of a name that are not UTF-8 are escaped."""
        return {name.decode(errors="backslashreplace"): value for name, value in self._index().items()}

    @property
    def milliseconds(self) -> int:
        """When Redis added the entry, in Unix milliseconds by Redis's clock."""
        return int(self.id.partition("-")[0])

    @property
    def event_id(self) -> str:
        """The event's id."""
        return self._text(b"id")

    @property
    def type(self) -> str:
        """The event's type."""
        return self._text(b"type")

    @property
    def channel(self) -> str:
        """The event's channel, such as ``room:ABCD``."""
        # Hubs and projections ask several times.
        self._channel = self._channel or self._text(b"subject")
        return self._channel

    @property
    def key(self) -> str | None:
        """The channel's key, such as ``ABCD`` in ``room:ABCD``. None if the channel has no key."""
        return self.channel.partition(":")[2] or None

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
    def replayed(self) -> bool:
        """Whether an operator sent the event again: a dead letter, or an event that Redis had lost."""
        return b"replay" in self._index() or b"restored" in self._index()

    @property
    def data(self) -> bytes:
        """The event's data as JSON."""
        return (self._by_name or self._index()).get(b"data", b"null")

    @property
    def mark(self) -> object:
        """Differs for two entries that were given the same id: the event's id, or else a hash of all fields."""
        raw = self._raw
        return raw[3] if len(raw) > 3 and raw[2] == b"id" else hash(tuple(raw))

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
        return json.loads(self.data)

    def __repr__(self) -> str:
        return f"Entry({self.id}, {self.channel}, {self.type})"

    def _index(self) -> dict[bytes, bytes]:
        # The names stay bytes, because decoding all of them for each entry is slow.
        if self._by_name is None:
            pairs = iter(self._raw)
            self._by_name = dict(zip(pairs, pairs, strict=False))
        return self._by_name

    def _text(self, name: bytes) -> str:
        return (self._by_name or self._index()).get(name, b"").decode("utf-8", "replace")

    def _number(self, name: bytes) -> int | None:
        # Any program may have written the field. An exception here would make a listener miss its whole batch.
        value = (self._by_name or self._index()).get(name)
        try:
            return None if value is None else int(value)
        except ValueError:
            return None
