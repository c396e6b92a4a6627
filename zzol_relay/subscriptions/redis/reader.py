"""Read new entries from many shards over one connection, using a single blocking XREAD.

XREAD can't span hash slots, so in a cluster each shard has its own connection. The ``shard`` module interprets the
replies, and relies on three guarantees from this module:

- Each shard's state is checked before the first read on a new connection, and every few seconds after that.
- Entries are delivered only if their shard's epoch, queried after the read on the same connection, is unchanged.
- If trimming may have overtaken the reader, the shard is also checked for a gap.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import secrets
import time
from collections.abc import Callable, Sequence
from typing import Any

from redis.exceptions import RedisError

from zzol_relay.base.background.loop_origin import LoopOrigin
from zzol_relay.base.background.loops import LoopHealth
from zzol_relay.base.background.supervisor import Supervisor
from zzol_relay.base.background.tasks import TaskSet, end_tasks, start_task
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.connections.async_client import Command, Connection, Connector, checked
from zzol_relay.base.redis.connections.cluster import cluster_url
from zzol_relay.base.redis.connections.errors import describe, error_code, is_unreachable
from zzol_relay.base.redis.formats import FORMAT_ERROR_CODE
from zzol_relay.base.redis.info import stream_info
from zzol_relay.subscriptions.shard import LiveShard, SubscriptionState

_log = get_logger("zzol_relay.subscription")

_BLOCK_SECONDS = 2.0
_BATCH_ENTRIES = 500
_SMALL_BATCH_ENTRIES = 100
"""Maximum entries per shard in one read, when there are more than ``_MAX_SHARDS_FOR_ONE_TRIP`` shards."""
_MAX_SHARDS_FOR_ONE_TRIP = 16
"""With up to this many shards, every shard's epoch query is pipelined with the read.

With more shards, it is cheaper to make a second round trip that queries only the shards that returned entries.
"""
_CHECK_INTERVAL_SECONDS = 5.0
"""Interval between checks of a shard while entries keep arriving. An idle reader checks after every read."""
_MAX_SHARDS_PER_CHECK = 16
"""Nothing is delivered during a check, so periodic checks cover at most this many shards between reads."""
_MAX_RECONNECT_DELAY_SECONDS = 0.5
"""Keep the backoff short: an extra connection attempt costs less than keeping real-time clients waiting."""
_RECONNECT_JITTER_SECONDS = 0.01
"""Average spacing between a process's readers when they all reconnect at once."""
_ERRORS_OF_ONE_SHARD = ("WRONGTYPE", "NOPERM", FORMAT_ERROR_CODE)
_WAKE = "redis.call('XADD', KEYS[1], '*', 'wake', '') redis.call('PEXPIRE', KEYS[1], 10000)"

_inherited_readers: set[_Reader] = set()
"""A parent process's readers. Collecting them would remove their sockets from the epoll descriptor that it shares."""


class LiveReaders:
    """Manages a relay's reader connections. Each stays open for as long as it has a shard to read."""

    def __init__(self, settings: Settings, supervisor: Supervisor | None = None) -> None:
        self.settings = settings
        self.supervisor = supervisor or Supervisor()
        self._cluster = cluster_url(settings.redis_url) is not None
        self._readers: dict[LiveShard, _Reader] = {}
        self._shared: dict[asyncio.AbstractEventLoop, _Reader] = {}
        self._ending = TaskSet()

    @property
    def reconnect_jitter(self) -> float:
        """The maximum random delay, in seconds, that is added to stagger the readers' reconnects."""
        return _RECONNECT_JITTER_SECONDS * (len(self._readers) if self._cluster else 1)

    def add(self, shard: LiveShard) -> None:
        """Read ``shard`` on the running event loop."""
        loop = asyncio.get_running_loop()
        if self._cluster:
            reader = _Reader(self, shard.key)
        else:
            reader = self._shared.get(loop) or _Reader(self, "")
            self._shared[loop] = reader
        self._readers[shard] = reader
        reader.add(shard)

    def remove(self, shard: LiveShard) -> None:
        """Stop reading ``shard``, and stop its reader if that has no other shards."""
        reader = self._readers.pop(shard)
        reader.remove(shard)
        if not reader.shards:
            self._shared.pop(asyncio.get_running_loop(), None)
            for task in reader.stop():
                self._ending.add(task)

    def forget_if_dead(self, shard: LiveShard) -> bool:
        """Drop ``shard`` and return True if its reader's event loop is closed or belongs to a parent process."""
        reader = self._readers.get(shard)
        if reader is None or not reader.origin.is_gone:
            return False
        if reader.origin.is_inherited:
            _inherited_readers.add(reader)
        self._readers.pop(shard, None)
        self._shared.pop(reader.origin.loop, None)
        return True

    def check_soon(self, shard: LiveShard) -> None:
        """Check the shard ahead of schedule. In a cluster, the check waits for the current blocking read to finish."""
        self._readers[shard].check_soon(shard)

    def use_cluster_mode(self, shards: Sequence[LiveShard]) -> None:
        """Switch to one connection per shard, because the server behind a ``redis://`` URL is really a cluster."""
        self._cluster = True
        for shard in shards:
            self.remove(shard)
            self.add(shard)

    async def wait_closed(self) -> None:
        """Wait for the readers that ``remove`` stopped on this event loop to finish."""
        await end_tasks([task for task in tuple(self._ending) if task.get_loop() is asyncio.get_running_loop()])

    async def ends(self, shards: Sequence[LiveShard]) -> dict[str, str]:
        """Query each shard's last entry ID, and return the IDs by shard key. Omit shards whose query fails."""
        groups = itertools.groupby(shards, self._readers.__getitem__)
        found = await asyncio.gather(*(reader.ends([shard.key for shard in group]) for reader, group in groups))
        return {key: end for ends in found for key, end in ends.items()}

    def states(self) -> tuple[SubscriptionState, ...]:
        """Return the position, lag and health of each shard. Thread-safe."""
        states = []
        for shard, reader in self._readers.copy().items():
            read_at = 0.0 if shard in reader.refused else reader.read_at
            states.append(shard.state(read_at, self.settings.subscription_timeout))
        return tuple(states)


class _Reader:
    """One connection, and the task that checks and reads its shards.

    In a cluster, ``key`` is the key of the reader's only shard. Otherwise, it is ''.
    """

    def __init__(self, readers: LiveReaders, key: str) -> None:
        self.shards: dict[LiveShard, None] = {}
        self.refused: set[LiveShard] = set()
        """Shards for which Redis returns an error. They are only checked, because they would fail the whole XREAD."""
        self.read_at = 0.0
        self.origin = LoopOrigin()
        self._readers = readers
        self._key = key
        self._timeout = readers.settings.redis_timeout
        self._connector = Connector(readers.settings.redis_url, timeout=self._timeout, key=key)
        self._connection: Connection | None = None
        initial_delay = readers.settings.reconnect_delay
        max_delay = min(readers.settings.reconnect_delay_max, _MAX_RECONNECT_DELAY_SECONDS)
        # Pass a no-op observer, because each shard reports to the observers under its own name.
        self._health = LoopHealth("subscription", _log, lambda event: None, retry_delays=(initial_delay, max_delay))
        # Shards that must be checked before the next read, and those whose regular check is due.
        self._unchecked: list[LiveShard] = []
        self._due: list[LiveShard] = []
        self._next_checks = 0.0
        self._sent_at = time.monotonic()
        self._reads: _Reads | None = None
        self._waking: asyncio.Task[None] | None = None
        self._task = readers.supervisor.start_task(
            self._run(),
            name=f"zzol-relay-subscription-{key or 'all'}",
            is_needed=lambda task: bool(self.shards) and not self.origin.is_gone,
        )

    def add(self, shard: LiveShard) -> None:
        self.shards[shard] = None
        self.check_soon(shard)

    def check_soon(self, shard: LiveShard) -> None:
        self._unchecked.append(shard)
        if self._reads is not None:
            self._reads.until = 0.0
            is_waking = self._waking is not None and not self._waking.done()
            if not self._key and not is_waking:
                self._waking = start_task(self._wake(), name="zzol-relay-subscription-wake")

    def remove(self, shard: LiveShard) -> None:
        del self.shards[shard]
        self.refused.discard(shard)
        if self._reads is not None:
            self._reads.drop(shard)

    def stop(self) -> list[asyncio.Task[None]]:
        """Close the connection and cancel the reader's tasks. Return the canceled tasks."""
        tasks = [task for task in (self._task, self._waking) if task is not None and task.cancel()]
        self._disconnect()
        return tasks

    async def ends(self, keys: Sequence[str]) -> dict[str, str]:
        try:
            infos = await self._execute_separately([("XINFO", "STREAM", key) for key in keys])
        except (RedisError, OSError) as error:
            _log.warning(
                "could not read the stream's last entry ID from Redis", extra={"key": keys[0], "error": describe(error)}
            )
            return {}
        return {key: stream_info(info).last for key, info in zip(keys, infos, strict=True)}

    async def _run(self) -> None:
        await asyncio.sleep(0)  # An eager task begins before the first shard is added.
        while self.shards:
            try:
                self._unchecked = list(self.shards)
                self._due = []
                self._next_checks = time.monotonic() + _CHECK_INTERVAL_SECONDS
                connection = await self._connector.open()
                self._connection = connection
                while self.shards:
                    await self._check(connection, self._due)
                    while self._unchecked:
                        await self._check(connection, self._unchecked)
                    await self._read(connection)
            except Exception as error:
                self._disconnect()
                if error_code(error) == "CROSSSLOT" and not self._key:
                    self._readers.use_cluster_mode(tuple(self.shards))
                else:
                    await asyncio.sleep(self._failed(error))

    async def _check(self, connection: Connection, waiting: list[LiveShard]) -> None:
        """Remove up to ``_MAX_SHARDS_PER_CHECK`` shards from the front of ``waiting`` and check them."""

        async def ask(command: Command) -> list[Any]:
            return checked(await connection.ask([command], self._timeout))

        checks = {shard: shard.check_commands() for shard in waiting[:_MAX_SHARDS_PER_CHECK] if shard in self.shards}
        del waiting[:_MAX_SHARDS_PER_CHECK]
        replies = iter(await connection.ask(list(itertools.chain(*checks.values())), self._timeout))
        for shard, commands in checks.items():
            own = list(itertools.islice(replies, len(commands)))
            error = next((reply for reply in own if error_code(reply) in _ERRORS_OF_ONE_SHARD), None)
            if error is None:
                await shard.apply_check(checked(own), ask)
                self.refused.discard(shard)
            elif shard in self.shards:
                if shard not in self.refused:
                    _log.error("Redis refuses to read a shard", extra={"key": shard.key, "error": describe(error)})
                self.refused.add(shard)
                shard.failed(describe(error), _CHECK_INTERVAL_SECONDS)

    async def _read(self, connection: Connection) -> None:
        """Read and deliver entries until a check is needed or the set of shards changes."""
        shards = [shard for shard in self.shards if shard not in self.refused]
        if not shards:
            raise RedisError(next((shard.error for shard in self.shards), "no shard is left"))
        until = 0.0 if self._due else self._next_checks
        reads = _Reads(
            connection, shards, until=until, sent_at=self._sent_at, on_reply=self._on_reply, wakeable=not self._key
        )
        self._reads = reads
        try:
            # Time out soon after BLOCK should have expired, to detect a hung server or a half-open connection.
            await connection.request_loop(reads.commands(), reads.on_replies, _BLOCK_SECONDS + self._timeout)
        finally:
            self._reads = None
            self._sent_at = reads.sent_at
        self._unchecked += reads.to_check
        is_time_to_check = reads.idle or self.read_at >= self._next_checks
        if is_time_to_check and not self._due:
            # If a stream was emptied, its new entries may have IDs below our position. XREAD would never return them,
            # so only a check can detect this.
            self._due = list(self.shards)
            self._next_checks = self.read_at + _CHECK_INTERVAL_SECONDS
            for shard in shards:
                shard.succeeded()

    async def _wake(self) -> None:
        """Interrupt the blocking read so that a new shard is checked promptly. A failure only delays that check."""
        woken = None
        while self._unchecked:
            reads = self._reads
            if reads is None or reads is woken:
                return
            woken = reads
            try:
                await self._execute_separately([("EVAL", _WAKE, 1, reads.wake_key)])
            except (RedisError, OSError) as error:
                _log.warning(
                    "could not interrupt the blocking Redis read, so a newly opened shard is read after a delay",
                    extra={"error": describe(error)},
                )

    async def _execute_separately(self, commands: Sequence[Command]) -> list[Any]:
        """Send commands over a temporary connection, because the main one is blocked in XREAD."""
        with contextlib.closing(await self._connector.open()) as connection:
            return checked(await connection.ask(commands, self._timeout))

    def _on_reply(self) -> None:
        self.read_at = time.monotonic()
        if self._health.failures:
            self._health.recovered(**self._log_fields())

    def _failed(self, error: Exception) -> float:
        """Report a failure, and return the number of seconds until the next attempt."""
        delay = self._health.backoff_after(self._health.failures + 1) + random.random() * self._readers.reconnect_jitter
        text = describe(error)
        is_redis_down = is_unreachable(error)
        if self.shards:
            self._health.failed(text, retry_in=delay, is_redis_down=is_redis_down, **self._log_fields())
        for shard in tuple(self.shards):
            shard.failed(text, delay, is_redis_down=is_redis_down)
        return delay

    def _log_fields(self) -> dict[str, object]:
        return {"key": next((shard.key for shard in self.shards), ""), "shards": len(self.shards)}

    def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.close()


class _Reads:
    """A series of consecutive reads of the same shards, lasting until the monotonic time ``until``.

    If ``until`` is 0, the series is a single non-blocking read. ``sent_at`` is when the last answered read was sent.

    If ``wakeable`` is true, each read also includes ``wake_key``, a stream that doesn't exist yet. Adding an entry to
    it interrupts the read. CLIENT UNBLOCK would do the same, but requires admin permissions.
    """

    def __init__(
        self,
        connection: Connection,
        shards: Sequence[LiveShard],
        *,
        until: float,
        sent_at: float,
        on_reply: Callable[[], None],
        wakeable: bool,
    ) -> None:
        self.until = until
        self.sent_at = sent_at
        self._sending_at = sent_at
        self._gap_check_after = min(shard.gap_check_after for shard in shards)
        self.wake_key = f"{shards[0].key}:wake:{secrets.token_hex(8)}"
        self.idle = False
        self.to_check: list[LiveShard] = []
        self._connection = connection
        self._on_reply = on_reply
        self._shards = {shard.key.encode(): shard for shard in shards}
        self._positions = {key: shard.position.encode() for key, shard in self._shards.items()}
        if wakeable:
            self._positions[self.wake_key.encode()] = b"0-0"
        few = len(shards) <= _MAX_SHARDS_FOR_ONE_TRIP
        block = ("BLOCK", round(_BLOCK_SECONDS * 1000)) if until else ()
        self._count = _BATCH_ENTRIES if few else _SMALL_BATCH_ENTRIES
        self._xread = ("XREAD", "COUNT", self._count, *block, "STREAMS", *self._positions)
        self._epoch_queries: dict[bytes, Command] = {}
        if few:
            self._epoch_queries = {key: shard.epoch_query for key, shard in self._shards.items()}
        # Rows that have been read but whose epoch hasn't been verified yet, by shard key.
        self._rows: dict[bytes, Any] = {}
        self._gap_check_keys: list[bytes] = []
        self._full = [shard for shard in shards if shard.read_was_full]

    def commands(self) -> tuple[Command, ...]:
        self._sending_at = time.monotonic()
        # Redis runs the other commands right after the read, so they return the epochs of the entries just read.
        return ((*self._xread, *self._positions.values()), *self._epoch_queries.values())

    def drop(self, shard: LiveShard) -> None:
        self._shards.pop(shard.key.encode(), None)
        self.until = 0.0

    def on_replies(self, replies: list[Any]) -> bool:
        """Handle the replies to a read or to its follow-up queries. Return whether more commands were sent."""
        checked(replies)
        if self._connection.replaced():
            raise RedisError("another server has become the primary")
        self._on_reply()
        if self._rows:
            # This is the second round trip of a read.
            infos = replies[: len(self._gap_check_keys)]
            epochs = replies[len(self._gap_check_keys) :]
            return self._deliver(
                dict(zip(self._rows, epochs, strict=True)), dict(zip(self._gap_check_keys, infos, strict=True))
            )
        # Unread entries may date back to when the previous read was sent. If that was long ago, some of them may have
        # been trimmed.
        if time.monotonic() - self.sent_at > self._gap_check_after:
            for shard in self._shards.values():
                shard.needs_gap_check = True
        self.sent_at = self._sending_at
        self.idle = not replies[0]
        self._rows = {key: rows for key, rows in replies[0] or () if rows and key in self._shards}
        self._mark_full_reads()
        if not self._rows:
            return False
        self._gap_check_keys = [
            key for key, rows in self._rows.items() if self._shards[key].may_have_gap(len(rows), self._count)
        ]
        if self._epoch_queries and not self._gap_check_keys:
            return self._deliver(dict(zip(self._epoch_queries, replies[1:], strict=True)), {})
        info_queries: list[Command] = [("XINFO", "STREAM", key) for key in self._gap_check_keys]
        self._connection.send([*info_queries, *(self._shards[key].epoch_query for key in self._rows)])
        return True

    def _mark_full_reads(self) -> None:
        for shard in self._full:
            shard.read_was_full = False
        self._full = [self._shards[key] for key, rows in self._rows.items() if len(rows) == self._count]
        for shard in self._full:
            shard.read_was_full = True

    def _deliver(self, epochs: dict[bytes, Any], infos: dict[bytes, Any]) -> bool:
        read = self._rows
        self._rows = {}
        for key, rows in read.items():
            self._positions[key] = rows[-1][0]
            shard = self._shards.get(key)
            if shard is not None and not shard.is_current_epoch(epochs[key]):
                # The epoch changed, so Redis may have lost entries. Discard these rows, and reread them after the check
                # has reported the loss.
                self.to_check.append(shard)
                self.drop(shard)
        keeps_reading = time.monotonic() < self.until
        if keeps_reading:
            # Send the next read first, so that Redis works on it while we deliver these entries.
            self._connection.send(self.commands())
        for key, rows in read.items():
            shard = self._shards.get(key)
            if shard is not None:
                kept = shard.check_gap(rows, infos[key]) if key in infos else rows
                shard.needs_gap_check = shard.needs_gap_check or len(rows) == self._count
                if kept and not shard.deliver(kept):
                    self.to_check.append(shard)
                    self.drop(shard)
        return keeps_reading
