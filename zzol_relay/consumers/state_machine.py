"""Declarative state machines. Any transition that isn't declared is forbidden."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from enum import Enum
from typing import Generic, TypeVar

from zzol_relay.base.errors import ConfigurationError, ForbiddenTransitionError

S = TypeVar("S", bound=str | Enum)


@dataclasses.dataclass(frozen=True, slots=True)
class StateMachine(Generic[S]):
    """A set of states, and the events that cause transitions between them.

    ::

        PAYMENT = StateMachine("payment", initial="PENDING", transitions={
            "payment.authorized": {"PENDING": "AUTHORIZED"},
            "payment.captured": {"AUTHORIZED": "CAPTURED"},
            "payment.compensated": {"AUTHORIZED": "COMPENSATED"},
        })
        order.state = PAYMENT.advance(order.state, event.type)

    ``transitions`` maps each event type to a ``{current state: next state}`` mapping. Raises ``ConfigurationError`` if
    a state cannot be reached from ``initial``, which usually indicates a typo.
    """

    name: str
    initial: S
    transitions: Mapping[str, Mapping[S, S]]

    def __post_init__(self) -> None:
        reached = {self.initial}
        to_visit = [self.initial]
        while to_visit:
            state = to_visit.pop()
            for transitions in self.transitions.values():
                target = transitions.get(state)
                if target is not None and target not in reached:
                    reached.add(target)
                    to_visit.append(target)
        named = {state for transitions in self.transitions.values() for pair in transitions.items() for state in pair}
        if named - reached:
            names = ", ".join(sorted(map(str, named - reached)))
            raise ConfigurationError(f"state machine {self.name!r}: {names} cannot be reached from {self.initial}")

    def allows(self, state: S, event_type: str) -> bool:
        """Return whether the event type is allowed in the given state."""
        return state in self.transitions.get(event_type, {})

    def advance(self, state: S | None, event_type: str) -> S:
        """Return the state that the event leads to. ``state=None`` means the initial state.

        Raises ``ForbiddenTransitionError`` if the transition isn't allowed. In a consumer's handler, this error rejects
        the event. If the event follows a gap or an unresolved dead letter, or is being replayed, it becomes a dead
        letter instead.
        """
        present = self.initial if state is None else state
        target = self.transitions.get(event_type, {}).get(present)
        if target is None:
            raise ForbiddenTransitionError(self.name, str(present), event_type)
        return target
