"""Count the outcomes of planned turns. A turn is one call to the test script's ``play``, or one tap."""

from __future__ import annotations

from typing import Literal, NamedTuple, Self

from zzol_relay.base.plurals import quantity
from zzol_relay.loadtest.meter import Meter

Outcome = Literal["ok", "errors", "refused", "not_begun"]


def count_turns(meter: Meter, outcome: Outcome, count: int = 1) -> None:
    meter.counts[f"turns {outcome}"] += count


class TurnCounts(NamedTuple):
    """Turn counts by outcome. A turn with both an error and a refusal counts only under ``errors``.

    Turns that the load test itself prevents or interrupts, for example with ``--drops``, don't count as planned.
    """

    ok: int
    errors: int
    refused: int
    not_begun: int

    @classmethod
    def of(cls, meter: Meter) -> Self:
        return cls(*(meter.counts[f"turns {outcome}"] for outcome in cls._fields))

    @property
    def planned(self) -> int:
        return sum(self)

    def describe(self, noun: str, where: str = "") -> str:
        """Return a headline sentence about the refused and skipped turns, or an empty string if there were none.

        ``noun`` is a plural. The sentence has no percentages, which readers would confuse with the error rate.
        """
        parts = ((self.refused, "refused"), (self.not_begun, "skipped because the player was still waiting"))
        counts = [f"{quantity(count, 'was', 'were')} {what}" for count, what in parts if count]
        planned = quantity(self.planned, f"planned {noun.removesuffix('s')}")
        return f"Of {planned}{where}, {' and '.join(counts)}." if counts else ""

    def as_json(self) -> dict[str, int]:
        return {"planned": self.planned, **self._asdict()}
