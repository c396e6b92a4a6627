"""The counts beside the menu's entry for dead letters."""

from __future__ import annotations

import dataclasses
from typing import Any

from zzol_relay.base.database.row_status import Status
from zzol_relay.dead_letters.sql.failure_list import DeadLetterFilter, FailureList
from zzol_relay.operations.operator import OperatorTools
from zzol_relay.operations.sample import Sample

_MAX_BADGE = 9_999
"""The menu counts no further. So each page can afford a fresh count, and the menu fits a phone."""


@dataclasses.dataclass(frozen=True, slots=True)
class DeadLetterCounts:
    """How many dead letters each of the two lists has. The default is for pages that cannot know."""

    outbox: int = 0
    consumers: int = 0

    @classmethod
    def read(cls, tools: OperatorTools, *, exact: bool = False) -> DeadLetterCounts:
        """Count as far as the badge needs, or with ``exact`` to the end."""

        def count(store: FailureList[Any, Any]) -> int:
            counted = store.count(DeadLetterFilter(), scan_limit=None if exact else _MAX_BADGE)
            return counted.number if counted.exact else _MAX_BADGE + 1

        return cls(outbox=count(tools.dead_letters.store), consumers=count(tools.consumer_dead_letters.store))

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
    def badge(self) -> str:
        return f"{_MAX_BADGE:,}+" if self.total > _MAX_BADGE else format_badge(self.total)

    @property
    def default_path(self) -> str:
        """The path of the list that the menu leads to: the longer one."""
        return "/consumer-dead-letters" if self.consumers > self.outbox else "/dead-letters"


def format_badge(number: int) -> str:
    return f"{number:,}"
