"""Track directives (control commands) that may not have reached a client, and redeliver them after a reconnect.

A hub only notices a dead connection when a ping goes unanswered. It therefore sends a ping after pushing a directive to
a client, and treats the pong as an acknowledgment. If the pong is late, the hub stores a record in Redis for all hubs
to see. It removes the record if the pong eventually arrives. For example:

    0 s  A phone switches networks.
    2 s  The backend subscribes the user to a chat. Hub A sends the push and a ping over the dead connection.
    3 s  No pong arrives, so hub A stores a record with the directive's position.
    5 s  The phone connects to hub B, which finds the record and subscribes the phone from that position.

Hubs can't tell which of the user's new connections is the phone, so all of them get the subscription until it ends.

A missed ``unsubscribe`` is detected when the client tries to resume the channel from a position before the directive.
The hub refuses that attempt once. Directives that target a client ID aren't recorded, because they only apply to that
connection.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import math
import time
from collections.abc import Iterable, Iterator

import msgspec

from zzol_relay.base.batches import batched
from zzol_relay.hub.clients.client import Client, Member
from zzol_relay.hub.redis.announcements import Directive
from zzol_relay.hub.redis.user_table import UserTable

RECORD_ACTION = "note"
"""The directive action that announces a changed record. Don't change this string: it is stored in Redis."""

_PONG_TIMEOUT_SECONDS = 0.5
"""How long a pong may take before a record is stored."""
_PROMPT_PONG_SECONDS = 0.1
"""The same, if the caller of ``Hub.unsubscribe`` is waiting."""
_POLL_SECONDS = 0.005
_RECORD_TTL_SECONDS = 24 * 3600.0
_MAX_CONCURRENT_WRITES = 500


class UnconfirmedRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A ``directive`` that a hub received at Unix time ``at``.

    For a subscribe, the directive's offset is the client's starting position, and ``subscription`` is ``Options.id``.
    For an unsubscribe, the offset is the channel's position when the client was removed.
    """

    directive: Directive = msgspec.field(name="order")
    """Serialized as ``order`` for compatibility with other releases."""
    at: float
    subscription: str = ""


@dataclasses.dataclass(slots=True)
class _Awaited:
    client: Client
    record: UnconfirmedRecord
    began: float
    ping: float = math.inf
    """The number of the ping that follows the push."""
    stored: UnconfirmedRecord | None = None
    """The record that Redis may currently hold for this client and channel."""

    @property
    def confirmed(self) -> bool:
        return self.client.pongs >= self.ping


class Unconfirmed:
    """Stores and looks up unconfirmed directives. In ``table``, they are keyed by user and "<client> <channel>"."""

    def __init__(self, table: UserTable, subscription_table: UserTable) -> None:
        self._table = table
        self._subscription_table = subscription_table
        self._awaited: dict[tuple[str, str], _Awaited] = {}
        """Directives that are waiting for a pong, with the same keys as the table."""
        self._obsolete: dict[tuple[str, str], None] = {}
        """Records that are still to be removed from Redis."""

    # On the hub that has the original connection

    def expect(self, client: Client, record: UnconfirmedRecord) -> None:
        """Start tracking a directive. Call ``pushed`` or ``confirm_without_push`` when it has been executed."""
        record_key = _record_key(client, record.directive)
        earlier = self._awaited.get(record_key)
        if earlier is None:
            self._awaited[record_key] = _Awaited(client, record, time.monotonic())
            return
        # If an unconfirmed subscribe is repeated, keep the first record. The later position would skip events.
        is_repeated = (
            earlier.record.directive.action == record.directive.action
            and earlier.record.subscription == record.subscription
        )
        if earlier.confirmed or not is_repeated:
            earlier.record = record
            earlier.began = time.monotonic()
            earlier.ping = math.inf

    def pushed(self, client: Client, directive: Directive) -> None:
        awaited = self._awaited.get(_record_key(client, directive))
        if awaited is not None and not client.closed:
            awaited.ping = client.ping()

    def confirm_without_push(self, client: Client, directive: Directive) -> None:
        """Count a pending subscribe as confirmed, because the client was refused or is in the channel already."""
        awaited = self._awaited.get(_record_key(client, directive))
        if awaited is not None and awaited.ping == math.inf and awaited.record.directive.action == "subscribe":
            awaited.ping = 0

    async def write(self, *, stopping: bool = False) -> None:
        """Store the records whose pongs are overdue, and remove obsolete records.

        If a write fails, the next call retries it.
        """
        late = []
        for record_key, awaited in tuple(self._awaited.items()):
            if awaited.confirmed:
                del self._awaited[record_key]
                if awaited.stored is not None:
                    self._obsolete[record_key] = None
            elif awaited.stored is not awaited.record:
                if stopping or awaited.client.closed or time.monotonic() - awaited.began > _PONG_TIMEOUT_SECONDS:
                    late.append((record_key, awaited))
            elif awaited.client.closed:
                del self._awaited[record_key]
        while self._obsolete:
            await asyncio.gather(*map(self._remove, list(itertools.islice(self._obsolete, _MAX_CONCURRENT_WRITES))))
        for batch in batched(late, _MAX_CONCURRENT_WRITES):
            await asyncio.gather(*itertools.starmap(self._store, batch))

    async def save(self, clients: Iterable[Client], directive: Directive) -> None:
        """Store the directive's records now, except for the clients that confirm it promptly."""
        keys = [_record_key(client, directive) for client in clients]
        pending = {key: self._awaited[key] for key in keys if key in self._awaited}
        deadline = time.monotonic() + _PROMPT_PONG_SECONDS
        while not all(each.confirmed for each in pending.values()) and time.monotonic() < deadline:
            await asyncio.sleep(_POLL_SECONDS)
        await asyncio.gather(*[self._store(key, each) for key, each in pending.items() if not each.confirmed])

    async def _store(self, record_key: tuple[str, str], awaited: _Awaited) -> None:
        record = awaited.record
        # Hold a copy until the write succeeds. write() compares by identity, so it retries a failed write. And because
        # ``stored`` isn't None, a write with an unknown outcome is still cleaned up.
        awaited.stored = msgspec.structs.replace(record)
        await self._table.put(_announcement(record_key), msgspec.json.encode(record), record.at + _RECORD_TTL_SECONDS)
        awaited.stored = record

    async def _remove(self, record_key: tuple[str, str]) -> None:
        stored_at = self._table.changed_at(*record_key)
        await self._table.remove(_announcement(record_key))
        # Update the local replica now. Otherwise the record would apply again until our own announcement arrives.
        self._table.end(*record_key, stored_before=stored_at + 1)
        self._obsolete.pop(record_key, None)

    # On the hub that receives the user's next connection

    def subscribes(self, user: str) -> list[UnconfirmedRecord]:
        """Return the records of the user's unconfirmed subscribe directives, oldest first."""
        records = [record for _, record in self._records(user) if record.directive.action == "subscribe"]
        return sorted(records, key=lambda record: record.at)

    def consume_missed_unsubscribe(self, member: Member) -> bool:
        """Return whether the member is resuming a subscription that the server has ended, and consume that record.

        Any other subscription means that the user has rejoined on purpose, so their unsubscribe records for the channel
        are removed.
        """
        superseded = []
        for record_key, record in self._records(member.user):
            if record.directive.action != "unsubscribe" or record.directive.channel != member.channel:
                continue
            if member.subscribed and member.joined_at < time.monotonic() - (time.time() - record.at):
                # This member joined before the directive, which hasn't been executed for it yet.
                continue
            if self._resumes_from_before(member, record):
                self._obsolete[record_key] = None
                return True
            superseded.append(record_key)
        self._obsolete |= dict.fromkeys(superseded)
        return False

    def _resumes_from_before(self, member: Member, record: UnconfirmedRecord) -> bool:
        was_subscribed_again = bool(self._subscription_table.get(member.user, member.channel))
        is_new_connection = member.client.opened_at > record.at
        return is_new_connection and not was_subscribed_again and member.resume_offset <= record.directive.offset

    def _records(self, user: str) -> Iterator[tuple[tuple[str, str], UnconfirmedRecord]]:
        for key, value in self._table.of_user(user).items():
            if (user, key) not in self._obsolete:
                yield (user, key), msgspec.json.decode(value, type=UnconfirmedRecord)


def _record_key(client: Client, directive: Directive) -> tuple[str, str]:
    return directive.user, f"{client.id} {directive.channel}"


def _announcement(record_key: tuple[str, str]) -> Directive:
    user, key = record_key
    return Directive(RECORD_ACTION, user=user, channel=key)
