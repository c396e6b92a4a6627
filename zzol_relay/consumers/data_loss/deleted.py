"""Report entries that were deleted from Redis, for example with XTRIM, before the consumer had handled them.

The evidence is an ID in the group's pending list whose entry no longer exists. A takeover removes such IDs from the
list, so they must be reported when they are first seen, even if this process still has the entries in memory.

Entries that the group never read leave no such evidence. Redis's read counters don't help, because they are also wrong
after a restart.
"""

from __future__ import annotations

from collections.abc import Sequence

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.database.connections.errors import log_failure
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.sql.groups import GroupStore
from zzol_relay.recovery.losses.remedy import republish_trimmed_command

_log = get_logger("zzol_relay.consumer")


class DeletedEntries:
    """Logs one shard's deleted entries, and records them in Redis for ``status``."""

    def __init__(self, consumer: Consumer, group: Group, store: GroupStore, thread: ThreadPool) -> None:
        self._consumer = consumer
        self._group = group
        self._store = store
        self._thread = thread
        self._log_fields = {"consumer": consumer.name, "stream_key": group.key}

    async def report(self, ids: Sequence[str]) -> None:
        """Report those of the deleted entries that the consumer still needed. A failure doesn't stop the consumer."""
        if not ids:
            return
        unhandled = await self._without_handled(ids)
        if not unhandled:
            return
        try:
            count = await self._group.note_deleted(unhandled)
        except Exception as error:
            log_failure(_log, "could not record deleted entries for status", error, **self._log_fields)
            count = len(unhandled)
        if count:
            oldest_ms, _ = min(map(entry_order, unhandled))
            command = republish_trimmed_command(self._consumer.stream.name, oldest_ms / 1000)
            _log.warning(
                "entries were deleted from Redis before this consumer had handled them; republish the recorded events",
                extra={**self._log_fields, "entries": count, "command": command},
            )

    async def _without_handled(self, ids: Sequence[str]) -> list[str]:
        """Leave out entries that were only waiting for their acknowledgment, as they are after a crash."""
        try:
            finished = await self._thread.run(self._store.finished, self._consumer, self._group.key, ids)
        except Exception as error:
            log_failure(_log, "could not check whether deleted entries were handled", error, **self._log_fields)
            return list(ids)
        return [id_ for id_ in ids if id_ not in finished]
