"""Lets an operator list, add and lift blocks."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from datetime import UTC, datetime

from zzol_relay.base.config.parsing.times import Moment
from zzol_relay.base.plurals import quantity
from zzol_relay.dead_letters.api import process_user
from zzol_relay.hub.blocks.change import FOREVER, Change, checked_end, checked_key
from zzol_relay.hub.sql.blocks import BlockStore


@dataclasses.dataclass(frozen=True, slots=True)
class Block:
    """An active block. ``channel`` is None if it applies everywhere, and ``until`` if it lasts until it is lifted."""

    user: str
    channel: str | None
    since: datetime
    until: datetime | None


class Blocks:
    """Changes go to the database, with an audit entry. Hubs find them there, so they work while Redis is down."""

    def __init__(self, store: BlockStore, streams: Callable[[], Collection[str]]) -> None:
        self._streams = streams
        self._store = store
        self.count = store.count

    def page(self, user: str | None = None, first: int = 0, count: int = 50) -> tuple[int, list[Block]]:
        """Return the number of active blocks, of one user or of all, and a page of them, newest first."""
        total, changes = self._store.page(user, first, count)
        return total, [_block(change) for change in changes]

    def get(self, user: str, channel: str | None) -> Block | None:
        """Return the active block of exactly this user and channel, if there is one."""
        change = self._store.read(user, channel or "")
        return _block(change) if change and change.is_active else None

    def remaining(self, user: str, channel: str | None) -> str:
        """Say which other blocks keep the user out if this one is lifted, or return '' if none does."""
        if channel:
            is_blocked = self.get(user, None) is not None
            return "The user is also blocked everywhere, and so still can't connect." if is_blocked else ""
        others = self.page(user, count=1)[0] - (self.get(user, None) is not None)
        return f"The user can connect again, but stays blocked in {quantity(others, 'channel')}." if others else ""

    def check(self, user: str, channel: str | None) -> tuple[str, str]:
        """Return the user and the channel as they would be stored, or raise ``ValueError``."""
        key = checked_key(user, channel)
        stream = (channel or "").partition(":")[0]
        if stream and (known := self._streams()) and stream not in known:
            raise ValueError(f"no process has a stream {stream!r}; there are {', '.join(known)}")
        return key

    def add(self, user: str, channel: str | None, until: Moment | None, *, actor: str | None = None) -> Block | None:
        """Block a user. If a longer block is active, it stays, and is returned.

        Raises ``ValueError`` for an invalid argument, and ``RefusedError`` at the limit.
        """
        key = self.check(user, channel)
        ends = checked_end(until)
        stored = self._store.block_as(actor or process_user(), *key, ends)
        return _block(stored) if stored.ends > ends else None

    def lift(self, user: str, channel: str | None, *, actor: str | None = None, since: datetime | None = None) -> bool:
        """Lift a block, and return whether the database had it. Raises ``ValueError`` for an invalid argument.

        Pass the ``since`` of the block that you mean to get ``BlockReplacedError`` instead of lifting a newer one.
        """
        seen = None if since is None else round(since.timestamp() * 1e6)
        return self._store.unblock_as(actor or process_user(), *checked_key(user, channel), seen=seen)


def _block(change: Change) -> Block:
    return Block(
        user=change.user,
        channel=change.channel or None,
        since=datetime.fromtimestamp(change.at / 1e6, UTC),
        until=None if change.ends == FOREVER else datetime.fromtimestamp(change.ends / 1000, UTC),
    )
