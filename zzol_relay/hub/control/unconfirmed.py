"""Tracks directives (control commands) that may not have reached a client, to redeliver them after a reconnect.

A hub notices a dead connection only when a ping stays unanswered. So a ping follows each push for a directive, and its
pong is the acknowledgement. If that is late, the hub stores a record for all hubs. It removes the record if the pong
comes after all.

    0 s  A phone changes its network.
    2 s  The backend subscribes its user to a chat. Hub A sends the push and a ping into the dead connection.
    3 s  There is no pong, so hub A stores a record with the position of the directive.
    5 s  The phone connects to hub B, which finds the record and subscribes it from that position.

Nothing says which new connection is the phone's. So each one gets the subscription, for as long as that lasts.

A missed ``unsubscribe`` can be detected: the client tries to resume the channel from a position before the directive.
That is refused once. Directives that name a client get no records, because they end with its connection.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import math
import time
from collections.abc import Iterator

import msgspec

from zzol_relay.base.batches import batched
from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.redis.announcements import Directive
from zzol_relay.hub.redis.user_table import UserTable

NOTE = "note"
"""The action that announces a change of the records. Its value is stored in Redis."""

_PATIENCE = 0.5
"""How long a pong may take before a record is stored."""
_LIFETIME = 24 * 3600.0
_WRITES_AT_ONCE = 500


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    """A ``directive`` that a hub carried out at the Unix time ``at``.

    The offset of a subscribe is where the client begins, and ``subscription`` is the id of its ``Options``. The offset
    of an unsubscribe is where the channel was when the client was removed.
    """

    directive: Directive = msgspec.field(name="order")
    """Hubs of all releases store and read it under this name."""
    at: float
    subscription: str = ""


@dataclasses.dataclass(slots=True)
class _Awaited:
    client: Client
    note: Note
    began: float
    ping: float = math.inf
    """The number of the ping that follows the push."""
    stored: Note | None = None
    """What Redis may have for this client and channel."""

    @property
    def confirmed(self) -> bool:
        return self.client.pongs >= self.ping


class Unconfirmed:
    """Stores and looks up the records. In the ``table``, their key is the user and "<client> <channel>"."""

    def __init__(self, table: UserTable, lasting: UserTable) -> None:
        self._table = table
        self._lasting = lasting
        self._awaited: dict[tuple[str, str], _Awaited] = {}
        """By user and key."""
        self._obsolete: dict[tuple[str, str], None] = {}
        """Records that are still to be removed from Redis."""

    # The hub that has the connection

    def expect(self, client: Client, note: Note) -> None:
        """Start tracking a directive. Call ``pushed`` or ``needs_no_push`` when it has been executed."""
        place = _place(client, note.directive)
        earlier = self._awaited.get(place)
        if earlier is None:
            self._awaited[place] = _Awaited(client, note, time.monotonic())
            return
        # A repeated subscribe has a later position, which would leave events out.
        is_repeated = (
            earlier.note.directive.action == note.directive.action and earlier.note.subscription == note.subscription
        )
        if earlier.confirmed or not is_repeated:
            earlier.note = note
            earlier.began = time.monotonic()
            earlier.ping = math.inf

    def pushed(self, client: Client, directive: Directive) -> None:
        awaited = self._awaited.get(_place(client, directive))
        if awaited is not None and not client.closed:
            awaited.ping = client.ping()

    def needs_no_push(self, client: Client, directive: Directive) -> None:
        """Count the directive as confirmed, because the client was refused or is in the channel already."""
        awaited = self._awaited.get(_place(client, directive))
        if awaited is not None and awaited.ping == math.inf:
            awaited.ping = 0

    async def write(self, *, stopping: bool = False) -> None:
        """Store the records whose pongs are late, and remove the obsolete ones.

        The next call retries after an error.
        """
        late = []
        for place, awaited in tuple(self._awaited.items()):
            if awaited.confirmed:
                del self._awaited[place]
                if awaited.stored is not None:
                    self._obsolete[place] = None
            elif awaited.stored is not awaited.note:
                if stopping or awaited.client.closed or time.monotonic() - awaited.began > _PATIENCE:
                    late.append((place, awaited))
            elif awaited.client.closed:
                del self._awaited[place]
        while self._obsolete:
            await asyncio.gather(*map(self._remove, list(itertools.islice(self._obsolete, _WRITES_AT_ONCE))))
        for batch in batched(late, _WRITES_AT_ONCE):
            await asyncio.gather(*itertools.starmap(self._store, batch))

    async def _store(self, place: tuple[str, str], awaited: _Awaited) -> None:
        note = awaited.note
        # Use a copy, so that a failed write is retried, and a write with an unknown outcome is still cleaned up.
        awaited.stored = msgspec.structs.replace(note)
        await self._table.put(_announcement(place), msgspec.json.encode(note), note.at + _LIFETIME)
        awaited.stored = note

    async def _remove(self, place: tuple[str, str]) -> None:
        stored_at = self._table.changed_at(*place)
        await self._table.remove(_announcement(place))
        # The announcement reaches our copy a moment later. Until then, the record would apply again.
        self._table.end(*place, stored_before=stored_at + 1)
        self._obsolete.pop(place, None)

    # The hub that gets the next connection

    def subscribes(self, user: str) -> list[Note]:
        """The records of this user's unconfirmed subscribes, the oldest first."""
        notes = [note for _, note in self._notes(user) if note.directive.action == "subscribe"]
        return sorted(notes, key=lambda note: note.at)

    def has_missed_unsubscribe(self, member: Member) -> bool:
        """Whether the member resumes a subscription that the server has ended. This consumes the record.

        Any other subscription shows that the user has returned on purpose, and removes the channel's records.
        """
        came_back = []
        for place, note in self._notes(member.user):
            if note.directive.action != "unsubscribe" or note.directive.channel != member.channel:
                continue
            if member.subscribed and member.joined_at < time.monotonic() - (time.time() - note.at):
                # The directive has yet to be executed for this member.
                continue
            if self._goes_on_from_before(member, note):
                self._obsolete[place] = None
                return True
            came_back.append(place)
        self._obsolete |= dict.fromkeys(came_back)
        return False

    def _goes_on_from_before(self, member: Member, note: Note) -> bool:
        was_subscribed_again = bool(self._lasting.get(member.user, member.channel))
        is_new_connection = member.client.opened_at > note.at
        return is_new_connection and not was_subscribed_again and member.goes_on_from <= note.directive.offset

    def _notes(self, user: str) -> Iterator[tuple[tuple[str, str], Note]]:
        for key, value in self._table.of_user(user).items():
            if (user, key) not in self._obsolete:
                yield (user, key), msgspec.json.decode(value, type=Note)


def _place(client: Client, directive: Directive) -> tuple[str, str]:
    return directive.user, f"{client.id} {directive.channel}"


def _announcement(place: tuple[str, str]) -> Directive:
    user, key = place
    return Directive(NOTE, user=user, channel=key)
