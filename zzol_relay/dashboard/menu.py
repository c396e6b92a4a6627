"""The dead letter count shown as a badge in the navigation menu."""

from __future__ import annotations

import dataclasses
from typing import Any

from zzol_relay.base.database.row_status import Status
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.failure_list import FailureList
from zzol_relay.operations.operator import OperatorTools
from zzol_relay.operations.sample import Sample

_MAX_BADGE = 9_999
"""Capping the count keeps it cheap enough to query for every page, and short enough for a phone's menu."""


@dataclasses.dataclass(frozen=True, slots=True)
class DeadLetterCounts:
    """The numbers of outbox and consumer dead letters. Pages that haven't loaded the counts use the zero defaults."""

    outbox: int = 0
    consumers: int = 0

    @classmethod
    def read(cls, tools: OperatorTools, *, exact: bool = False) -> DeadLetterCounts:
        """Count the dead letters, stopping at the badge's limit unless ``exact`` is true."""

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
        return f"{_MAX_BADGE:,}+" if self.total > _MAX_BADGE else f"{self.total:,}"

    @property
    def default_path(self) -> str:
        """The path of the longer list, which the menu links to."""
        return "/consumer-dead-letters" if self.consumers > self.outbox else "/dead-letters"
