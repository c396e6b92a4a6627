"""Create a consumer's group on a shard, and decide whether the group is new or Redis has lost it."""

from __future__ import annotations

import time

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import GroupRestored
from zzol_relay.consumers.announcer import declaration_of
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
        old_names = await self._old_names()
        refusal = await self._refuse_rename(old_names) if old_names else await self._refuse_guess(bookmarks)
        if refusal and refusal != self.refusal:
            _log.error("a new consumer doesn't start", extra={**self._log_fields, "reason": refusal})
        self.refusal = refusal
        if refusal:
            return False
        # Store this before creating the group, or a crash in between would revive an earlier group's bookmark.
        await self._record_horizon()
        if self._consumer.start == "end":
            # The old name has handled everything, including what was published after this relay's start.
            self._created_after = await group.ensure("$", as_of=None if old_names else self._context.started_at)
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

    async def _old_names(self) -> set[str]:
        """Return the other consumers that have this one's handler and a group, unless the application wants both."""
        group = self._group
        handler = declaration_of(self._consumer).handler
        if not handler or self._consumer.start == "begin":
            return set()
        names = await self._thread.run(self._store.consumers_with, handler) - self._context.neighbours()
        if not names:
            return names
        known = await self._thread.run(self._store.known, group.key)
        return names & (await group.names() | await group.lost_groups(known))

    async def _refuse_rename(self, old_names: set[str]) -> str:
        """Return why the new name would repeat or skip events, or '' if it can take over from the old one."""
        if self._consumer.start == "end" and await self._was_paused_in_time():
            caught_up = [name for name in old_names if await self._has_caught_up(name)]
            if len(caught_up) == len(old_names):
                return ""
        old = ", ".join(sorted(old_names))
        return (
            f"the new consumer {self._group.name} doesn't start, because its handler has read the stream"
            f" {self._consumer.stream.name} as {old}, so it would repeat or skip events. To rename the consumer, pause"
            f" the stream, run {old} until it has caught up, and only then start {self._group.name} with"
            ' start="end". If you want both consumers, pass start="begin"'
        )

    async def _was_paused_in_time(self) -> bool:
        """Return whether the stream was paused before this relay started, and all publishers have noticed that."""
        seconds = await self._thread.run(self._store.seconds_paused)
        started_at = self._context.started_at
        running_for = 0.0 if started_at is None else time.monotonic() - started_at
        # Processes read the pauses five times for each heartbeat.
        return seconds > max(running_for, self._context.settings.heartbeat_interval * 2 / 5)

    async def _has_caught_up(self, name: str) -> bool:
        old = Group(self._context.settings, self._group.key, name)
        try:
            if not await old.exists():
                return False
            unread_since, now = await old.unread_since()
            return unread_since == now and not (await old.state()).pending and not await old.needs_outbox()
        finally:
            await old.close()

    async def _refuse_guess(self, bookmarks: dict[str, str]) -> str:
        """Refuse to guess the start of a consumer that seems to replace one with another name and function."""
        abandoned: set[str] = set()
        if self._consumer.start is None and self._group.name not in bookmarks:
            abandoned = (bookmarks.keys() & await self._group.names()) - self._context.neighbours()
        if abandoned:
            interval = self._context.settings.heartbeat_interval
            abandoned -= await self._thread.run(self._store.declared_consumers, interval)
        if not abandoned:
            return ""
        return (
            f"the new consumer {self._group.name} doesn't start, because no running process declares"
            f" {', '.join(sorted(abandoned))}, which has read the stream {self._consumer.stream.name}. If you"
            ' renamed that consumer, pass start="end", or it applies the same events again. Otherwise, pass'
            ' start="begin"'
        )
