"""Read a room's past entries for reconnecting clients, using asyncio.

The reader scans the shard backward from the newest entry, until it reaches the oldest requested entry or a limit.
Requests that arrive during a read share the next one, so a thousand clients reconnecting at once cost two reads.
"""

from __future__ import annotations

import asyncio
import bisect
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Generic, Literal, TypeVar

from zzol_relay.base.background.tasks import start_task
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.connections.errors import describe
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.base.redis.info import stream_info
from zzol_relay.base.redis.keys import ShardKeys
from zzol_relay.hub.redis.quiet_channels import quiet_until, read_marker, write_markers

T = TypeVar("T")

Verdict = Literal["complete", "trimmed", "future", "far"]

_Id = tuple[int, int]

_FIRST_CHUNK_ENTRIES = 100
_MAX_CHUNK_ENTRIES = 2000
_CHUNK_BYTES = 2 * 1024 * 1024
_MAX_ID_SEQUENCE = (1 << 64) - 1
_ENTRIES_PER_SECOND = 50_000
_BYTES_PER_SECOND = 40 * 1024 * 1024
"""The reader throttles itself to these rates. Otherwise one client could keep the process and Redis busy."""


@dataclasses.dataclass(frozen=True, slots=True)
class PastEntries(Generic[T]):
    """One room's entries after the entry ID ``since``, read while the shard was in ``epoch``.

    ``verdict`` is "complete", or the reason why entries may be missing before ``items``:

    - "trimmed": older entries were deleted.
    - "far": reading further back would have exceeded the limits.
    - "future": the requested ID is past the end of the shard.
    """

    epoch: str
    verdict: Verdict
    since: str
    items: Sequence[T] = ()


@dataclasses.dataclass(eq=False, slots=True)
class _Request(Generic[T]):
    room: str
    after: _Id
    until: _Id | None
    partial: bool
    future: asyncio.Future[PastEntries[T]]

    def succeed(self, history: PastEntries[T]) -> None:
        if not self.future.done():
            self.future.set_result(history)

    def fail(self, reason: str, cause: Exception | None) -> None:
        if not self.future.done():
            error = BrokerUnavailableError(reason)
            error.__cause__ = cause
            self.future.set_exception(error)


class HistoryReader(Generic[T]):
    """Reads the history of one shard.

    Each read calls ``transform`` once per entry in a requested room, however many callers requested that room. Entries
    for which it returns None are omitted.

    ``max_entries`` and ``max_bytes`` limit the size of a read. Callers must limit the number of pending requests.
    """

    def __init__(
        self,
        settings: Settings,
        key: str,
        transform: Callable[[Entry], T | None],
        *,
        max_entries: int = 20_000,
        max_bytes: int = 16 * 1024 * 1024,
    ) -> None:
        self.key = key
        self._transform = transform
        self._max_entries = max_entries
        self._max_bytes = max_bytes
        # Extra time for large replies, which doubles the usual timeout.
        self._wait = settings.redis_timeout
        self._client = AsyncClient(settings.redis_url, timeout=settings.redis_timeout, key=key)
        self._waiting: list[_Request[T]] = []
        self._serving: list[_Request[T]] = []
        self._task: asyncio.Task[None] | None = None
        self._throttle_seconds = 0.0

    async def read(self, room: str, after: str, until: str = "", *, partial: bool = False) -> PastEntries[T]:
        """Read a room's entries after the entry ID ``after``, up to ``until`` (by default, the end of the shard).

        ``room`` is the key part of the channel name. If some of the entries were trimmed, the result has no items,
        unless ``partial`` is True, in which case it has the remaining ones. May raise ``BrokerUnavailableError``.
        """
        future: asyncio.Future[PastEntries[T]] = asyncio.get_running_loop().create_future()
        request = _Request(
            room=room,
            after=entry_order(after),
            until=entry_order(until) if until else None,
            partial=partial,
            future=future,
        )
        self._waiting.append(request)
        if self._task is None:
            self._task = start_task(self._run(), name=f"zzol-relay-history-{self.key}")
        try:
            history = await request.future
            return dataclasses.replace(history, since=after) if history.verdict == "complete" else history
        finally:
            if request in self._waiting:
                self._waiting.remove(request)

    async def end(self) -> str:
        """Return the ID of the shard's last entry. May raise ``BrokerError``."""
        (last,) = await self._client.run(("XREVRANGE", self.key, "+", "-", "COUNT", 1))
        return last[0][0].decode() if last else "0-0"

    async def epoch(self) -> str:
        """Return the shard's epoch, creating one if the shard is new. May raise ``BrokerError``."""
        ((epoch, *_),) = await self._client.run(epoch_command(self.key, ""))
        return str(epoch.decode())

    async def first_epoch(self) -> str:
        """Return the shard's epoch if Redis knows of no earlier one, otherwise ''. May raise ``BrokerError``."""
        (epoch, *_), (birth, earlier) = await self._client.run(
            epoch_command(self.key, ""), ("HMGET", ShardKeys(self.key).shard, "birth", "earlier")
        )
        return str(epoch.decode()) if epoch == birth and not earlier else ""

    async def record_quiet(self, epoch: str, since: Mapping[str, str], until: str) -> None:
        """Record that each room received no entries between its ID in ``since`` and ``until``.

        Readers in any process can then skip that range, even after it has been trimmed. May raise ``BrokerError``.
        """
        for command in write_markers(self.key, epoch, since, until):
            await self._client.run(command)

    async def close(self) -> None:
        """Close the connection. Waiting callers get ``BrokerUnavailableError``."""
        task = self._task
        self._task = None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        # Fail the requests here rather than in the task, which may have been canceled before it started.
        for request in (*self._serving, *self._waiting):
            request.fail(f"{self.key}: the reader was closed", None)
        self._client.close()

    def disconnect(self) -> None:
        """Close the connection until the next read."""
        self._client.close()

    async def _run(self) -> None:
        # Yield once, so that all requests made in this event loop iteration share the first read.
        await asyncio.sleep(0)
        while self._waiting:
            self._serving = self._waiting
            self._waiting = []
            try:
                await self._serve(self._serving)
            except Exception as error:
                for request in self._serving:
                    request.fail(f"{self.key}: the history cannot be read: {describe(error)}", error)
            self._serving = []
            if self._throttle_seconds:
                await asyncio.sleep(self._throttle_seconds)
                self._throttle_seconds = 0.0
        self._task = None

    async def _serve(self, batch: Sequence[_Request[T]]) -> None:
        epoch, state = await self._state()
        reading: list[_Request[T]] = []
        markers = await self._client.execute(*(read_marker(self.key, request.room) for request in batch))
        for request, marker in zip(batch, markers, strict=True):
            request.after = entry_order(quiet_until(marker, epoch, _text(request.after)))
            verdict = state.verdict(request.after)
            if verdict == "complete" or (verdict == "trimmed" and request.partial):
                reading.append(request)
            else:
                # Answer without scanning the shard, because any client could request a very old ID repeatedly.
                request.succeed(PastEntries(epoch, verdict, _text(state.last)))
        last = state.last
        found, reached = await self._read_back(reading, last)
        if found:
            # Check again, because entries trimmed during the read may be missing from the result.
            epoch, state = await self._state()
        # Every member of a room may have a request, so build these lists once and answer each request with a slice.
        ids_of = {room: [at for at, _ in pairs] for room, pairs in found.items()}
        items_of = {room: [item for _, item in pairs] for room, pairs in found.items()}
        for request in reading:
            since = max(state.complete_after(request.after), reached)
            if since == request.after:
                verdict = "complete"
            elif since == reached:
                verdict = "far"
            else:
                verdict = "trimmed"
            ids = ids_of.get(request.room, ())
            begin = bisect.bisect(ids, since)
            end = bisect.bisect(ids, request.until or last)
            items = items_of.get(request.room, [])[begin:end]
            request.succeed(PastEntries(epoch, verdict, _text(since), items))

    async def _read_back(self, reading: Sequence[_Request[T]], last: _Id) -> tuple[dict[str, list[tuple[_Id, T]]], _Id]:
        """Scan the shard backward. Return each room's items, oldest first, and the ID after which they are complete.

        If a limit cuts the scan short, requests that don't reach back that far still get a complete result.
        """
        found: dict[str, list[tuple[_Id, T]]] = {}
        oldest = min((request.after for request in reading), default=last)
        reached = max((min(request.until or last, last) for request in reading), default=last)
        entries = 0
        size = 0
        count = _FIRST_CHUNK_ENTRIES
        while reached > oldest:
            # Request one entry beyond the limit, to tell a range that fits exactly from one that is too long.
            count = min(count, self._max_entries + 1 - entries)
            if count <= 0 or size > self._max_bytes:
                break
            found = found or {request.room: [] for request in reading}
            (reply,) = await self._client.execute(
                ("XREVRANGE", self.key, _text(reached), f"({_text(oldest)}", "COUNT", count), wait=self._wait
            )
            chunk = 0
            for raw_id, raw in reply:
                entry = Entry(raw_id.decode(), raw or ())
                chunk += sum(map(len, raw or ()))
                name = entry.key
                item = self._transform(entry) if name in found else None
                if name is not None and item is not None:
                    found[name].append((entry_order(entry.id), item))
            self._throttle_seconds += max(len(reply) / _ENTRIES_PER_SECOND, chunk / _BYTES_PER_SECOND)
            if len(reply) < count:
                reached = oldest
                break
            entries += len(reply)
            size += chunk
            reached = _before(entry_order(reply[-1][0].decode()))
            # Aim for chunks of about 2 MiB (such as 512 entries of 4 KiB), with between 100 and 2,000 entries each.
            # Request fewer if max_bytes is about to be reached.
            mean = max(1, chunk // len(reply))
            fitting = (self._max_bytes - size) // mean + 1
            count = min(max(_FIRST_CHUNK_ENTRIES, min(_MAX_CHUNK_ENTRIES, _CHUNK_BYTES // mean)), fitting)
            # Let other tasks run during a long read.
            await asyncio.sleep(0)
        for room in found.values():
            room.reverse()
        return found, reached

    async def _state(self) -> tuple[str, _State]:
        # Run the epoch script rather than reading the stored epoch, which is stale after a Redis restart until the
        # script detects that restart.
        (raw_epoch, *_), moved, info = await self._client.execute(
            epoch_command(self.key, ""),
            ("HGET", ShardKeys(self.key).shard, "moved"),
            ("XINFO", "STREAM", self.key),
            wait=self._wait,
        )
        epoch = raw_epoch.decode()
        if info is None:
            return epoch, _State((0, 0), (0, 0))
        stream = stream_info(info)
        last = entry_order(stream.last)
        kept_after = _before(entry_order(stream.first)) if stream.first else last
        if stream.added != stream.length:
            return epoch, _State(last, kept_after)
        return epoch, _State(last, kept_after, entry_order(moved.decode()) if moved else (0, 0))


@dataclasses.dataclass(frozen=True, slots=True)
class _State:
    """A shard's last entry ID (``last``), and the ID after which it still has every entry (``kept_after``).

    ``start`` is the shard's initial position, and is only set if no entry was ever trimmed or deleted. In that case,
    any other ID below the first entry must come from an earlier stream that was deleted entirely.
    """

    last: _Id
    kept_after: _Id
    start: _Id | None = None

    def complete_after(self, after: _Id) -> _Id:
        """Return the lowest ID that is at least ``after`` and has no entries missing after it."""
        return after if after == self.start else max(after, self.kept_after)

    def verdict(self, after: _Id) -> Verdict:
        if after > self.last:
            return "future"
        return "complete" if self.complete_after(after) == after else "trimmed"


def _before(order: _Id) -> _Id:
    """Return the preceding ID: 5-2 for 5-3, and 4-18446744073709551615 for 5-0. For 0-0, return 0-0."""
    ms, number = order
    if number:
        return ms, number - 1
    if ms:
        return ms - 1, _MAX_ID_SEQUENCE
    return 0, 0


def _text(order: _Id) -> str:
    return f"{order[0]}-{order[1]}"
