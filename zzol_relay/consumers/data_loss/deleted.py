"""Report entries that were deleted from Redis, for example with XTRIM, before the consumer had handled them.

The evidence is an ID in the group's pending list whose entry no longer exists. A takeover removes such IDs from the
list, so they must be reported when they are first seen, even if this process still has the entries in memory. If it
goes on to handle them, it withdraws the report. Only the outbox and inbox can prove that an entry wasn't handled, so
other entries, such as direct events, are merely logged.

Entries that the group never read leave no such evidence. Redis's read counters don't help, because they are also wrong
after a restart.
"""

from __future__ import annotations

from collections import deque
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

_MAX_WATCHED = 1000
"""How many reported entries are checked again at each takeover."""


class DeletedEntries:
    """Logs one shard's deleted entries, and records them in Redis for ``status``."""

    def __init__(self, consumer: Consumer, group: Group, store: GroupStore, thread: ThreadPool) -> None:
        self._consumer = consumer
        self._group = group
        self._store = store
        self._thread = thread
        self._log_fields = {"consumer": consumer.name, "stream_key": group.key}
        self._watched: deque[str] = deque(maxlen=_MAX_WATCHED)

    async def report(self, ids: Sequence[str]) -> None:
        """Report those of the deleted entries that the consumer still needed. A failure doesn't stop the consumer."""
        if self._watched:
            await self._withdraw_handled()
        if not ids:
            return
        is_finished = await self._look_up(ids) or {}
        if unknown := [id_ for id_ in ids if id_ not in is_finished]:
            _log.warning(
                "pending entries are missing from Redis; they aren't in the outbox, so they may or may not have been"
                " handled",
                extra={**self._log_fields, "entries": len(unknown)},
            )
        unhandled = [id_ for id_, finished in is_finished.items() if not finished]
        if not unhandled:
            return
        self._watched.extend(unhandled)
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

    async def _withdraw_handled(self) -> None:
        """Stop reporting the entries that have since been handled from memory, or republished under a new ID."""
        watched = list(self._watched)
        is_finished = await self._look_up(watched)
        if is_finished is None:
            return
        resolved = {id_ for id_ in watched if is_finished.get(id_, True)}
        if not resolved:
            return
        try:
            await self._group.forget_deleted(resolved)
        except Exception as error:
            log_failure(_log, "could not record deleted entries for status", error, **self._log_fields)
            return
        self._watched = deque([id_ for id_ in self._watched if id_ not in resolved], maxlen=_MAX_WATCHED)

    async def _look_up(self, ids: Sequence[str]) -> dict[str, bool] | None:
        try:
            return await self._thread.run(self._store.are_finished, self._consumer, self._group.key, ids)
        except Exception as error:
            log_failure(_log, "could not check whether deleted entries were handled", error, **self._log_fields)
            return None
