"""Keep an event from being dropped as a duplicate of an entry that is listed as undone.

For example, a scheduled event is sent and the database loses its commit. The worker lists the entry and deletes its
deduplication key, and the event is recorded again. If Redis now reverts to an older copy that still has the key, it
treats the event as a duplicate. Consumers skip the listed entry, so they would never receive the event.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.base.database.connections.errors import log_failure
from zzol_relay.base.errors import BrokerUnavailableError, SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.outbox.safeguards import Duplicate
from zzol_relay.recovery.failover.redis.shards import SetbackShards
from zzol_relay.recovery.failover.sql.undone import UndoneStore

_log = get_logger("zzol_relay.delivery")


def false_duplicates(duplicates: Sequence[Duplicate], store: UndoneStore, shards: SetbackShards) -> Sequence[Duplicate]:
    """Return the duplicates whose entries are listed as undone, and delete their deduplication keys.

    If the database query fails, return all the duplicates, so that they wait instead of being marked as published.
    """
    try:
        listed = store.listed([row.event_id for row, _ in duplicates])
    except (SQLAlchemyError, SchemaError) as error:
        log_failure(
            _log,
            "could not read the list of undone events; events that Redis reported as duplicates wait in the outbox",
            error,
        )
        return duplicates
    found = [each for each in duplicates if each.entry_id in listed[each.row.event_id.bytes]]
    # If Redis is unavailable, the next attempt finds them again.
    with suppress(BrokerUnavailableError):
        for row, entry_id in found:
            shards.undo(row.stream_key, [(row.event, entry_id)])
    return found
