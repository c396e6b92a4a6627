"""A Redis table of expiring records, such as blocks, keyed by user and channel.

Each hub keeps a full replica in memory, so it can check a client without calling Redis, and can restore the table after
Redis data loss. The last write to a key wins.

Each change gives the table a new *mark* (a random version ID), and is announced together with the previous mark, so the
announcements form a chain. If a hub can't follow that chain to the table's current mark, it reconciles its replica with
the whole table.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from zzol_relay.base.batches import batched
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.async_client import Command
from zzol_relay.base.redis.scripts import read_script
from zzol_relay.hub.redis.announcements import Directive, TableChange
from zzol_relay.hub.redis.member_table import main_table

_log = get_logger("zzol_relay.hub")

_USER_TABLE = read_script(__package__, "user_table.lua")

Key = tuple[str, str]
"""A (user, channel) pair. The channel may be ''."""

MAX_RECORDS = 100_000
RECORDS_PER_PAGE = 500
_TOMBSTONE_TTL_SECONDS = 600.0
_PURGE_INTERVAL_SECONDS = 60.0


class Record(NamedTuple):
    """A JSON ``value``, or a tombstone if the value is empty.

    ``ends`` is the expiry time in milliseconds, and ``at`` is the time of the change in microseconds.
    """

    ends: int
    at: int
    value: bytes


class UserTable:
    """One hub's replica of a table. Async methods may raise ``BrokerError``.

    ``run`` sends commands to the server that holds the main table. A full table evicts the record that expires first.
    """

    def __init__(self, prefix: str, name: str, run: Callable[..., Awaitable[list[Any]]]) -> None:
        self.name = name
        self.is_loaded = False
        """Whether the replica has read the whole table at least once."""
        self._prefix = prefix
        self._key = f"{main_table(prefix)}:{name}"
        self._run = run
        self._records: dict[Key, Record] = {}
        self._channels: dict[str, set[str]] = {}
        """Maps each user ID to the channels of that user's records."""
        self._local_tombstones: dict[Key, Record] = {}
        """Local tombstones that haven't been written to Redis yet."""
        self._mark: bytes | None = None
        """The mark up to which the replica has every change, or None if unknown."""
        self._awaited: bytes | None = None
        """A mark that the last check found in Redis, but whose announcement hasn't arrived yet."""
        self._purged_at = time.monotonic()
        self._first_expiry = math.inf
        """No record expires before this time, in milliseconds."""

    def record(self, user: str, channel: str) -> Record | None:
        """Return the latest record, even if it is a tombstone or has just expired."""
        return self._records.get((user, channel))

    def get(self, user: str, channel: str) -> bytes:
        """Return the value, or empty bytes if it is missing, removed or expired."""
        record = self._records.get((user, channel))
        return record.value if record is not None and record.ends > time.time() * 1000 else b""

    def of_user(self, user: str) -> dict[str, bytes]:
        """Return a user's values, keyed by channel."""
        values = {channel: self.get(user, channel) for channel in self._channels.get(user, ())}
        return {channel: value for channel, value in values.items() if value}

    def changed_at(self, user: str, channel: str) -> int:
        """Return when the value was stored, in microseconds on Redis's clock, or 0 if there is no value."""
        return self._records[user, channel].at if self.get(user, channel) else 0

    def end(self, user: str, channel: str, *, stored_before: int) -> None:
        """Remove the value from this replica immediately if it is older than ``stored_before``.

        The next ``check`` writes the removal to Redis, unless a newer change has replaced it by then.
        """
        if 0 < self.changed_at(user, channel) < stored_before:
            key = user, channel
            removal = self._records[key]._replace(at=stored_before, value=b"")
            self._records[key] = removal
            self._local_tombstones[key] = removal

    async def put(self, directive: Directive, value: bytes, until: float) -> None:
        """Store a value for the directive's user and channel, and announce the directive."""
        key = msgspec.json.encode((directive.user, directive.channel))
        arguments = key, value, int(until * 1000), msgspec.json.encode(directive)
        await self._run(table_script(self._prefix, self.name, MAX_RECORDS, "evict", *arguments))

    async def remove(self, directive: Directive) -> None:
        await self.put(directive, b"", time.time() + _TOMBSTONE_TTL_SECONDS)

    def received(self, change: TableChange) -> None:
        for key, record in readable_records(self._key, [change.record]):
            self._take(key, record)
        if change.before == self._mark:
            self._mark = change.mark
        if self._awaited == self._mark:
            self._awaited = None

    def invalidate(self) -> None:
        """Make the next ``check`` reconcile the replica with the whole table."""
        self._mark = None

    async def check(self, on_new: Callable[[str, str], None]) -> None:
        """Fetch changes that this hub has missed, and restore any that Redis has lost. Call this every second.

        ``on_new(user, channel)`` is called for each value that was missing from the replica.
        """
        self._purge()
        ended = dict(self._local_tombstones)
        await self._restore([key for key, removal in ended.items() if self._records.get(key) is removal])
        self._local_tombstones = {
            key: each for key, each in self._local_tombstones.items() if ended.get(key) is not each
        }
        known = self._mark
        mark = (await self._run(("HGET", self._key, "")))[0] or b""
        if self._mark is None or self._awaited is not None:
            self._mark = mark
            self._awaited = None
            try:
                await self._reconcile(on_new)
            except BaseException:
                self.invalidate()
                raise
        elif mark not in (known, self._mark):
            self._awaited = mark

    def _purge(self) -> None:
        now = time.time() * 1000
        if now < self._first_expiry or time.monotonic() - self._purged_at <= _PURGE_INTERVAL_SECONDS:
            return
        self._purged_at = time.monotonic()
        for key in [key for key, record in self._records.items() if record.ends <= now]:
            self._drop(key)
        self._first_expiry = min((record.ends for record in self._records.values()), default=math.inf)

    async def _reconcile(self, on_new: Callable[[str, str], None]) -> None:
        lacking = dict(self._records)
        last = None
        while True:
            (page,) = await self._run(read_page(self._key, last))
            for key, record in readable_records(self._key, page):
                if key in lacking and lacking[key].at <= record.at:
                    del lacking[key]
                if self._take(key, record) and self.get(*key):
                    on_new(*key)
            if len(page) < RECORDS_PER_PAGE:
                break
            last = page[-1]
        self.is_loaded = True
        await self._restore(list(lacking))

    async def _restore(self, keys: Sequence[Key]) -> None:
        for page in batched(keys, RECORDS_PER_PAGE):
            now = time.time() * 1000
            present = [(key, self._records.get(key)) for key in page]
            texts = [record_text(key, record) for key, record in present if record is not None and record.ends > now]
            if texts:
                await self._run(table_script(self._prefix, self.name, MAX_RECORDS, "restore", *texts))

    def _take(self, key: Key, record: Record) -> bool:
        old = self._records.get(key)
        if old is not None:
            if old.at >= record.at:
                return False
            if not record.value:
                record = record._replace(ends=max(record.ends, old.ends))
            del self._records[key]
        self._records[key] = record
        self._first_expiry = min(self._first_expiry, record.ends)
        self._channels.setdefault(key[0], set()).add(key[1])
        # Allow more than the table's own limit, because the replica also holds expired records until the next purge.
        if len(self._records) > 2 * MAX_RECORDS:
            self._drop(next(iter(self._records)))
        return True

    def _drop(self, key: Key) -> None:
        user, channel = key
        del self._records[key]
        self._channels[user].remove(channel)
        if not self._channels[user]:
            del self._channels[user]


def table_script(prefix: str, name: str, limit: int, mode: str, *arguments: bytes | int) -> Command:
    """Build a call of ``user_table.lua``, which documents the modes and their arguments."""
    return ("EVAL", _USER_TABLE, 1, main_table(prefix), name, limit, secrets.token_hex(8), mode, *arguments)


def read_page(table_key: str, after: bytes | None) -> Command:
    """Build the command that reads the records that follow the record ``after``, or the first ones."""
    start = b"-" if after is None else b"(" + after
    return ("ZRANGE", f"{table_key}:ends", start, "+", "BYLEX", "LIMIT", 0, RECORDS_PER_PAGE)


def readable_records(table_key: str, texts: Sequence[bytes]) -> Iterator[tuple[Key, Record]]:
    """Parse records, and skip the invalid ones."""
    for text in texts:
        try:
            yield _parse(text)
        except (ValueError, msgspec.DecodeError):
            _log.warning(
                "a user record in Redis (such as a block) could not be read, and is skipped", extra={"key": table_key}
            )


def _parse(text: bytes) -> tuple[Key, Record]:
    ends, at, rest = text.split(b" ", 2)
    key, _, value = rest.partition(b"\t")
    user, channel = msgspec.json.decode(key, type=Key)
    return (user, channel), Record(int(ends), int(at), value)


def record_text(key: Key, record: Record) -> bytes:
    return b"%013d %016d %b\t%b" % (record.ends, record.at, msgspec.json.encode(key), record.value)
