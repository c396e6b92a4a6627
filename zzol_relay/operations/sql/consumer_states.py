"""Find out where a list of events stands at their consumers, and find open dead letters that outlive their event."""

from __future__ import annotations

import uuid
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import case, exists, func, select

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.failed_attempts import RETRYING, is_retrying
from zzol_relay.base.database.last_applied import is_overtaken
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.redis.keys import logical_stream
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.consumers.sql.dead_letter_queue import letter_columns, to_dead_letter
from zzol_relay.consumers.sql.open_letters import OPEN

if TYPE_CHECKING:
    from zzol_relay.operations.event_history import DirectEvent
    from zzol_relay.outbox.records import OutboxRecord

WAITING = "WAITING"
"""The state of an event that is held up by an earlier event of its channel."""
_REPLAYING = "REPLAYING"
_UNFINISHED = (Status.DEAD_LETTER.value, RETRYING, _REPLAYING, WAITING)
"""The states in which a consumer hasn't finished an event, starting with the most serious."""
_IN_REDIS = (Status.PUBLISHED.value, "DIRECT")
_MAX_LETTERS_SEARCHED_BY_TYPE = 50_000


class ConsumerState(NamedTuple):
    """An event's state at one consumer. If it is ``WAITING``, ``behind`` is the sequence number that holds it up."""

    consumer: str
    state: str
    behind: int | None = None

    def __str__(self) -> str:
        return f"{self.consumer}: {self.state}" + ("" if self.behind is None else f" behind #{self.behind}")


def overall_status(event: OutboxRecord | DirectEvent, states: Sequence[ConsumerState]) -> str:
    """Return the event's status, unless a consumer's trouble matters more than a successful publish."""
    found = {each.state for each in states} if event.status in _IN_REDIS else ()
    return next((state for state in _UNFINISHED if state in found), str(event.status))


class ConsumerStates:
    def __init__(self, database: Database) -> None:
        self._db = database
        self._tables = database.tables

    def of(
        self, events: Sequence[OutboxRecord | DirectEvent], blocking: Collection[str]
    ) -> dict[uuid.UUID, list[ConsumerState]]:
        """Return each event's states. ``blocking`` names the consumers whose dead letters hold up their channel.

        A consumer is left out if it has no record of the event, because it may not read that stream or type.
        """
        if not events:
            return {}
        inbox, letters, failures = (
            table.c for table in (self._tables.inbox, self._tables.inbox_dead_letter, self._tables.failure)
        )
        ids = [event.event_id.bytes for event in events]
        will_retry = (is_retrying(self._tables), failures.consumer != "")
        # Discarding a dead letter leaves its outcome in the inbox as it is.
        is_open = (letters.event_id == inbox.event_id, letters.consumer == inbox.consumer, letters.status.in_(OPEN))
        outcome = case(((inbox.outcome == "dead") & ~exists().where(*is_open), "discarded"), else_=inbox.outcome)
        outcomes = select(inbox.event_id, inbox.consumer, outcome).where(inbox.event_id.in_(ids))
        retries = select(failures.event_id, failures.consumer, failures.status).where(*will_retry)
        given_up = select(letters.event_id, letters.consumer, letters.status).where(letters.status.in_(OPEN))
        states: dict[bytes, dict[str, ConsumerState]] = defaultdict(dict)
        # A later query overrides an earlier one.
        for chosen in (
            outcomes.where(inbox.consumer.in_(self.consumers_in_inbox())),
            retries.where(failures.event_id.in_(ids)),
            given_up.where(letters.event_id.in_(ids)),
        ):
            for event_id, consumer, state in self._read(chosen):
                name = {"dead": Status.DEAD_LETTER.value, "PENDING": _REPLAYING}.get(state, state.upper())
                states[bytes(event_id)][consumer] = ConsumerState(consumer, name)

        in_order = [event for event in events if event.sequence is not None and event.status in _IN_REDIS]
        channels = {event.channel for event in in_order}
        for c, holds in (
            (failures, will_retry),
            (letters, (letters.consumer.in_(blocking), letters.status.in_(OPEN), ~is_overtaken(self._tables))),
        ):
            first = select(c.consumer, c.channel, func.min(c.sequence)).where(*holds, c.channel.in_(channels))
            for consumer, channel, sequence in self._read(first.group_by(c.consumer, c.channel)):
                for event in in_order:
                    if event.channel == channel and sequence is not None and (event.sequence or 0) > sequence:
                        states[event.event_id.bytes].setdefault(consumer, ConsumerState(consumer, WAITING, sequence))
        return {event.event_id: sorted(states[event.event_id.bytes].values()) for event in events}

    def open_letters(self, text: str, *, limit: int) -> list[ConsumerDeadLetter]:
        """Return the newest open dead letters whose channel, channel key or type is ``text``, without payloads."""
        t = self._tables.inbox_dead_letter
        # Both indexes start with the consumer, so the server can skip from one consumer to the next.
        shards = self._read(select(t.c.consumer, t.c.stream_key).distinct())
        channels = {text}
        for shard in shards:
            # Dead letters from before release 1.0 have other keys.
            with suppress(ValueError):
                channels.add(f"{logical_stream(shard.stream_key)}:{text}")
        searches: list[tuple[Any, Any]] = [
            (t.c.consumer.in_({shard.consumer for shard in shards}), t.c.channel.in_(channels))
        ]
        # MySQL refuses to compare non-ASCII text with an ASCII column.
        if shards and text.isascii():
            ((newest,),) = self._read(select(func.coalesce(func.max(t.c.id), 0)))
            searches.append((t.c.id > newest - _MAX_LETTERS_SEARCHED_BY_TYPE, t.c.event_type == text))
        chosen = select(*letter_columns(self._tables)).where(t.c.status.in_(OPEN))
        # The "+ 0" stops the optimizer from scanning the primary key instead of using the channel index.
        chosen = chosen.order_by((t.c.id + 0).desc()).limit(limit)
        rows = {row.id: row for search in searches for row in self._read(chosen.where(*search))}
        return [to_dead_letter(rows[id_], payload=False) for id_ in sorted(rows, reverse=True)[:limit]]

    def consumers_in_inbox(self) -> list[str]:
        """List the consumers with one index seek each. The inbox's key starts with them, so lookups must name them."""
        c = self._tables.inbox.c
        consumers: list[str] = []
        following = select(c.consumer).order_by(c.consumer).limit(1)
        while rows := self._read(following.where(c.consumer > max(consumers, default=""))):
            consumers.append(rows[0].consumer)
        return consumers

    def _read(self, statement: Any) -> Sequence[Any]:
        return self._db.read("find", statement)
