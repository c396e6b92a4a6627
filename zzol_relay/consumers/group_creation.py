"""Create a consumer's group on a shard, and decide whether the group is new or Redis has lost it."""

from __future__ import annotations

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import GroupRestored
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.redis.group import Group
from zzol_relay.consumers.sql.groups import GroupStore

_log = get_logger("zzol_relay.consumer")


class GroupCreation:
    """``horizon`` is the lowest entry ID that the group may fetch from the outbox, after ``load_horizon``."""

    def __init__(self, context: ConsumerContext, group: Group, store: GroupStore, thread: ThreadPool) -> None:
        self.horizon = ""
        self.refusal = ""
        """Why the group may not be created, or ''."""
        self._context = context
        self._consumer = context.consumer
        self._group = group
        self._store = store
        self._thread = thread
        self._log_fields = {"consumer": group.name, "stream_key": group.key}
        self._created_after: str | None = None
        """The start ID of a group that this process created, kept until it is stored in the database."""

    async def ensure(self) -> bool:
        """Create the consumer group if it is missing. Return False if that is refused.

        Only a brand-new group may start at the end of the stream. Recreating a lost group there would skip entries.
        The end is taken as of the relay's start, because events may have been published since then.
        """
        group = self._group
        if await group.exists():
            self.refusal = ""
        elif not await self._create():
            return False
        if self._created_after is not None:
            await self._thread.run(self._store.record_start, group.name, group.key, self._created_after)
            self._created_after = None
        return True

    async def load_horizon(self) -> None:
        """Read the horizon. Call this before saving an offset, because a group without one may fetch nothing yet."""
        group = self._group
        self.horizon = await self._thread.run(self._store.horizon, group.name, group.key)
        if not self.horizon:
            bookmarks = await self._thread.run(self._store.bookmarks, group.key)
            milliseconds, _ = entry_order(bookmarks.get(group.name, ""))
            if not milliseconds:
                await self._record_horizon()

    async def _create(self) -> bool:
        group = self._group
        bookmarks = await self._thread.run(self._store.bookmarks, group.key)
        if await self._was_lost(has_bookmark=group.name in bookmarks):
            self.refusal = ""
            if await group.ensure(was_lost=True):
                _log.debug("the consumer group was missing; reading from the beginning", extra=self._log_fields)
                self._context.observe(GroupRestored(group.name, group.key))
            return True
        if await self._is_refused(bookmarks):
            return False
        # Store this before creating the group, or a crash in between would revive an earlier group's bookmark.
        await self._record_horizon()
        if self._consumer.start == "end":
            self._created_after = await group.ensure("$", as_of=self._context.started_at)
        else:
            await group.ensure()
        return True

    async def _record_horizon(self) -> None:
        self.horizon = (await self._group.head()).missing_below
        await self._thread.run(self._store.record_horizon, self._group.name, self._group.key, self.horizon)

    async def _was_lost(self, *, has_bookmark: bool) -> bool:
        group = self._group
        if group.member:
            return True
        known = await self._thread.run(self._store.known, group.key)
        if group.name in await group.lost_groups(known):
            return True
        # If no worker has seen the shard, only the watermark can show that Redis has kept the group's other keys.
        return has_bookmark and not known.epoch and await group.watermark() is None

    async def _is_refused(self, bookmarks: dict[str, str]) -> bool:
        """Refuse to guess the start of a consumer that seems to be an existing one under a new name."""
        abandoned: set[str] = set()
        if self._consumer.start is None and self._group.name not in bookmarks:
            abandoned = (bookmarks.keys() & await self._group.names()) - self._context.neighbours
        if abandoned:
            interval = self._context.settings.heartbeat_interval
            abandoned -= await self._thread.run(self._store.declared_consumers, interval)
        if not abandoned:
            self.refusal = ""
        elif not self.refusal:
            self.refusal = (
                f"the new consumer {self._group.name} doesn't start, because no running process declares"
                f" {', '.join(sorted(abandoned))}, which has read the stream {self._consumer.stream.name}. If you"
                ' renamed that consumer, pass start="end", or it applies the same events again. Otherwise, pass'
                ' start="begin"'
            )
            _log.error("a new consumer needs start=", extra={**self._log_fields, "reason": self.refusal})
        return bool(abandoned)
