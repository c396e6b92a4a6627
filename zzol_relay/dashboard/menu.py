"""The counts beside the menu's entry for dead letters."""

from __future__ import annotations

import dataclasses

from zzol_relay.base.database.failures.failure_list import DeadLetterFilter
from zzol_relay.base.database.row_status import Status
from zzol_relay.operations.operator import OperatorTools
from zzol_relay.operations.sample import Sample


@dataclasses.dataclass(frozen=True, slots=True)
class DeadLetterCounts:
    """How many dead letters each of the two lists has. The default is for pages that cannot know."""

    outbox: int = 0
    consumers: int = 0

    @classmethod
    def read(cls, tools: OperatorTools) -> DeadLetterCounts:
        every = DeadLetterFilter()
        return cls(
            outbox=tools.dead_letters.store.count(every).number,
            consumers=tools.consumer_dead_letters.store.count(every).number,
        )

    @classmethod
    def of(cls, sample: Sample) -> DeadLetterCounts:
        if sample.overview is None:
            return cls()
        backlog = sample.overview.backlog
        return cls(
            outbox=backlog.by_status.get(Status.DEAD_LETTER.value, 0),
            consumers=sum(backlog.consumer_dead_letters.values()),
        )

    @property
    def total(self) -> int:
        return self.outbox + self.consumers

    @property
    def default_path(self) -> str:
        """The path of the list that the menu leads to: the longer one."""
        return "/consumer-dead-letters" if self.consumers > self.outbox else "/dead-letters"


def format_badge(number: int) -> str:
    return f"{number:,}"
