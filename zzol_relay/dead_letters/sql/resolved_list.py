"""A read-only list of consumer dead letters that can include the replayed and discarded ones."""

from __future__ import annotations

from collections.abc import Collection
from datetime import UTC, datetime

from sqlalchemy import ColumnElement

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.consumer_list import ConsumerDeadLetterStore


class LettersByStatus:
    """The rows that have one of ``statuses``, and first became dead letters from ``since`` to just before ``until``.

    Only read from ``store``: a replay of these rows would revive discarded events.
    """

    def __init__(
        self,
        database: Database,
        settings: Settings,
        statuses: Collection[str],
        *,
        since: datetime | None,
        until: datetime | None,
    ) -> None:
        c = database.tables.inbox_dead_letter.c
        listed: ColumnElement[bool] = c.status.in_(statuses)
        # The database drivers ignore the time zone.
        if since is not None:
            listed &= c.created_at >= since.astimezone(UTC)
        if until is not None:
            listed &= c.created_at < until.astimezone(UTC)
        self.store = ConsumerDeadLetterStore(database, settings, listed)

    def count(self, wanted: DeadLetterFilter) -> int:
        return self.store.count(wanted).number

    def list(self, wanted: DeadLetterFilter, *, limit: int, after: int) -> list[ConsumerDeadLetter]:
        """Return the matches that follow row number ``after``, sorted by consumer and then oldest first."""
        position = self.store.position(after) if after else None
        # The index can't order rows of several statuses, so the database has to sort. Keep the payloads out of that.
        page = self.store.page(wanted, order="oldest", after=position, limit=limit)
        ids = [letter.id for letter in page.letters]
        found = self.store.find(ids, payloads=True)
        return [found[id] for id in ids if id in found]
