"""Present the outbox's and the consumers' dead letters as one queue, without letting an action widen to both.

A number always identifies a consumer dead letter. An event ID identifies the event's only dead letter, of either kind.
"""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Sequence
from typing import Annotated, Any, cast

import typer

from zzol_relay.app import Relay
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.errors import DeadLetterError
from zzol_relay.dead_letters.sql.consumer_list import ConsumerDeadLetterStore

Outbox = Annotated[bool, typer.Option("--outbox", help="Select only events that could not be published.")]
Consumers = Annotated[bool, typer.Option("--consumers", help="Select only the dead letters of consumers.")]


@dataclasses.dataclass(frozen=True, slots=True)
class Kinds:
    """The kinds of dead letter that the options select, and optionally one ``consumer``."""

    outbox: bool
    consumers: bool
    consumer: str | None = None

    @classmethod
    def of(cls, *, outbox: bool, consumers: bool, consumer: str | None, ids: Sequence[Any] = ()) -> Kinds:
        consumers = consumers or consumer is not None
        if outbox and consumers:
            raise typer.BadParameter("--outbox doesn't go with options that select consumer dead letters")
        if (outbox or consumer) and any(isinstance(id, int) for id in ids):
            raise typer.BadParameter("a number already identifies one consumer's dead letter; leave out the option")
        return cls(outbox=not consumers, consumers=not outbox, consumer=consumer)

    @property
    def are_both(self) -> bool:
        return self.outbox and self.consumers

    def lists(self, relay: Relay) -> list[Any]:
        return [*([relay.dead_letters] * self.outbox), *([relay.consumer_dead_letters] * self.consumers)]

    def resolve(
        self, relay: Relay, ids: Sequence[uuid.UUID | int], status: Status = Status.DEAD_LETTER
    ) -> list[tuple[Any, list[Any]]]:
        """Return each list that the IDs refer to, with its IDs. Refuse an event with several letters in ``status``."""
        event_ids = [id for id in ids if isinstance(id, uuid.UUID)]
        found: dict[uuid.UUID | None, list[Any]] = {id: [] for id in event_ids}
        if self.consumers:
            for letter in cast(ConsumerDeadLetterStore, relay.consumer_dead_letters.store).of_events(event_ids):
                if self.consumer in (None, letter.consumer):
                    found[letter.event_id].append(letter)
        in_outbox = relay.dead_letters.store.find(event_ids) if self.outbox and event_ids else {}
        dead_in_outbox = {id for id, record in in_outbox.items() if record.status == Status.DEAD_LETTER}
        resolved = [
            id if isinstance(id, int) else self._only_letter(id, found[id], id in dead_in_outbox, status) for id in ids
        ]
        of_outbox = [id for id in resolved if isinstance(id, uuid.UUID)]
        numbers = list(dict.fromkeys(id for id in resolved if isinstance(id, int)))
        chosen = ((relay.dead_letters, of_outbox), (relay.consumer_dead_letters, numbers))
        return [(letters, some) for letters, some in chosen if some]

    def _only_letter(self, event_id: uuid.UUID, letters: list[Any], is_in_outbox: bool, status: Status) -> Any:
        open_letters = [letter for letter in letters if letter.status == status]
        if len(open_letters) + is_in_outbox > 1:
            choices = [f"{letter.id} for {letter.consumer}" for letter in open_letters]
            hint = ", or add --outbox for the one in the outbox" if is_in_outbox else ""
            raise DeadLetterError(
                f"the event {event_id} has several dead letters, so nothing was done. Give one of their numbers"
                f" ({', '.join(choices)}){hint}"
            )
        if open_letters:
            return open_letters[0].id
        if letters and not is_in_outbox:
            # Choose a closed letter, so that the command can say what has become of it.
            return letters[-1].id
        if not self.outbox:
            raise DeadLetterError(f"the event {event_id} has no dead letter of {self.consumer or 'a consumer'}")
        return event_id
