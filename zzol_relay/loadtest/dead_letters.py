"""Add the dead letters that a load test caused to its result."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import RelayError
from zzol_relay.loadtest.result import Result
from zzol_relay.loadtest.sql.dead_letters import NewDeadLetters


@contextlib.contextmanager
def counting_dead_letters(result: Result, is_used: Callable[[str], bool]) -> Iterator[None]:
    """Count the dead letters that appear during the block. Only those in the players' channels fail the run."""
    settings = result.plan.settings
    if not settings:
        yield
        return
    database = Database(settings.database_url, settings)
    try:
        new = None
        # The test's database user may only be allowed to read the outbox.
        with contextlib.suppress(SQLAlchemyError, RelayError):
            new = NewDeadLetters(database)
        yield
        counts = None
        with contextlib.suppress(SQLAlchemyError, RelayError):
            counts = new.by_channel() if new else None
    finally:
        database.engine.dispose()
    if counts is None:
        result.notes.append("The test could not read the dead letters. Check them with 'zzol-relay status'.")
        return
    result.verdict["dead_letters"] = sum(count for channel, count in counts.items() if is_used(channel))
    result.other_dead_letters = counts.total() - result.verdict["dead_letters"]
