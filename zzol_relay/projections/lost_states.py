"""Refuse to start a projection that would lack events: those that Redis has lost, or trimmed before its first start.

If a shard has no snapshot, or one from an earlier epoch, the refusal after a loss needs all of these:

1. The projection had a snapshot: this one, or one in another Redis or before this one was emptied, as the database
   shows. A snapshot that an operator has deleted doesn't count.
2. Redis lacks recorded events that follow the snapshot, no repair will resend them, and the load won't fetch them.
3. No running process saves its states while we wait.

Only the database can tell, so such a shard isn't loaded during its outage, unless the application accepts the loss.

The states aren't rebuilt from the outbox: nothing proves that it is complete, and old timers would fire again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from zzol_relay.base.background.tasks import LoopLocal
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.database.connections.errors import is_denied
from zzol_relay.base.errors import ConfigurationError, SchemaError
from zzol_relay.base.events.entry_ids import entry_order, id_before
from zzol_relay.base.log import get_logger
from zzol_relay.projections.redis.store import Header, ProjectionStore
from zzol_relay.projections.sql.history import ProjectionHistory
from zzol_relay.recovery.losses.shard_state import later

_log = get_logger("zzol_relay.projection")

_WAIT_SECONDS = 30.0
_POLL_SECONDS = 0.25
_OPTIONAL_QUERY_SECONDS = 1.0
"""Short, because the caller also has to renew its lease."""
_RECORD_RETRY_SECONDS = 30.0
_LAST_ID = f"{2**63}-0"
"""No entries follow this ID, so its page only describes the shard."""


class Load(NamedTuple):
    """A load of the shard ``key`` from the snapshot ``saved``, which is empty or from an earlier epoch.

    It needs the entries between the IDs ``after`` and ``began``, at which the shard's epoch began. ``fetched_below``
    returns the ID below which it would fetch them from the outbox, or ''. That ID advances as Redis trims the shard.
    """

    key: str
    saved: Header
    after: str
    began: str
    fetched_below: Callable[[], Awaitable[str]]


class LostStates:
    """The checks for one projection. Methods take a shard key.

    Losses up to the Unix time ``accepted_until`` are accepted. Any time but 0 also accepts an incomplete first start.
    """

    def __init__(
        self, name: str, version: int, accepted_until: float, store: ProjectionStore, history: ProjectionHistory
    ) -> None:
        self._name = name
        self._version = version
        self._accepted_until = accepted_until
        # A later version needs no such check, because it fetches the trimmed events or refuses to start.
        self._may_start = bool(accepted_until) or version != 1
        self._deciding = LoopLocal(asyncio.Lock)
        self._store = store
        self._history = history
        self._thread = ThreadPool("projection", 4)
        self._recorded_epochs: dict[str, str] = {}
        self._record_at = 0.0

    async def record_snapshot(self, key: str, epoch: str) -> None:
        """Record in the database that the shard has a snapshot in this epoch. Never raises."""
        if self._recorded_epochs.get(key) == epoch or time.monotonic() < self._record_at:
            return
        try:
            async with asyncio.timeout(_OPTIONAL_QUERY_SECONDS):
                current, birth = await self._store.epoch_and_birth(key)
                if current == epoch:
                    await self._thread.run(self._history.record, key, birth)
                    self._recorded_epochs[key] = epoch
        except Exception as error:
            # An application that publishes only direct events may not have the relay's tables.
            self._record_at = time.monotonic() + _RECORD_RETRY_SECONDS
            _log.debug("could not record that a projection has run", extra={"key": key, "error": type(error).__name__})

    async def check_first_start(self, keys: Sequence[str], now_ms: int) -> None:
        """Raise ``ConfigurationError`` if the projection has never run, and any of its shards has been trimmed.

        Call this before touching any shard, even one that this process won't load, since one snapshot counts as a run.
        """
        async with self._deciding.get():
            if not self._may_start and await self._is_new_and_trimmed(keys):
                raise ConfigurationError(
                    f"the new projection {self._name!r} would miss earlier events, because Redis has trimmed its"
                    f" stream. {_remedy(now_ms)}"
                )
            self._may_start = True

    async def wait_for_snapshot(self, load: Load, now: Callable[[], int]) -> bool:
        """Return True if a running process has replaced the snapshot, or False if the shard may start.

        Raises ``ConfigurationError`` to refuse the start. Database and Redis errors propagate.
        """
        key = load.key
        saved = load.saved
        if not await self._are_lost(load, now()):
            return False
        _log.warning("Redis has lost a projection's snapshot; waiting for a process that has it", extra={"key": key})
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_SECONDS):
                while await self._store.header(key) == saved:
                    await asyncio.sleep(_POLL_SECONDS)
        if await self._store.header(key) != saved:
            return True
        # Check again, because a repair may have resent more than we expected.
        if not await self._are_lost(load, now()):
            return False
        cause = "came back with older data" if saved.epoch else "is new or was emptied"
        raise ConfigurationError(
            f"the projection {self._name!r} has lost its states, because Redis {cause}, and {key} lacks events that"
            " won't be resent. Restore Redis from a newer backup, or correct redis_url."
            f" {_remedy(max(now(), entry_order(load.began)[0]))}. To accept every later loss too, pass"
            f" incomplete_version={self._version}"
        )

    def accepts(self, began: str) -> bool:
        """Return whether the application accepts what was lost before the epoch that began at this entry ID."""
        return entry_order(began)[0] / 1000 <= self._accepted_until

    async def accepts_emptied(self, key: str, began: str) -> bool:
        """Return whether the shard lacks a snapshot because of a loss that the application accepts."""
        with _unless_without_tables():
            return self.accepts(began) and await self._was_emptied(key)
        return False

    async def is_incomplete(self, load: Load, now_ms: int) -> bool:
        """Return whether a snapshot is known to lack lost events. Never raises, and barely waits for the database."""
        with contextlib.suppress(Exception):
            async with asyncio.timeout(_OPTIONAL_QUERY_SECONDS):
                return bool(load.saved.epoch) and await self._are_lost(load, now_ms)
        return False

    async def _is_new_and_trimmed(self, keys: Sequence[str]) -> bool:
        is_trimmed = False
        for key in keys:
            if (await self._store.header(key)).epoch:
                return False
            is_trimmed = is_trimmed or bool((await self._store.entries(key, _LAST_ID)).trimmed)
        with _unless_without_tables():
            return is_trimmed and not await self._thread.run(any, map(self._history.birth, keys))
        return True

    async def _was_emptied(self, key: str) -> bool:
        _, birth = await self._store.epoch_and_birth(key)
        return await self._thread.run(self._history.birth, key) not in ("", birth)

    async def _are_lost(self, load: Load, now_ms: int) -> bool:
        key = load.key
        history = self._history
        with _unless_without_tables():
            if not load.saved.epoch and not await self._was_emptied(key):
                return False
            after = later(load.after, id_before(await load.fetched_below()))
            pages = history.unrepaired_entries(key, after, load.began, now_ms)
            while (page := await self._thread.run(next, pages, None)) is not None:
                missing = await self._store.missing(key, page)
                # Ask again, because Redis may just have trimmed them.
                if missing and entry_order(later(*missing)) >= entry_order(await load.fetched_below()):
                    return True
            # Read the witnesses last, since the cleanup follows the loss check.
            witnesses = await self._thread.run(history.witnesses_without_rows, key, load.after, load.began, now_ms)
            return bool(await self._store.missing(key, witnesses))
        return False


@contextlib.contextmanager
def _unless_without_tables() -> Iterator[None]:
    """An application that publishes only direct events may lack the relay's tables, or access to them."""
    try:
        yield
    except Exception as error:
        if not isinstance(error, SchemaError) and not is_denied(error):
            raise


def _remedy(now_ms: int) -> str:
    at = datetime.fromtimestamp((now_ms + 1) / 1000, UTC).isoformat(timespec="milliseconds")
    return f'To start without those events, this time only, pass incomplete_start="{at}"'


def accepted_until(incomplete_start: str) -> float:
    """Return the Unix time in the option ``incomplete_start``, or raise ``ConfigurationError``."""
    with contextlib.suppress(TypeError, ValueError):
        if (moment := datetime.fromisoformat(incomplete_start)).tzinfo:
            return moment.timestamp()
    raise ConfigurationError('incomplete_start: must be a time with a time zone, such as "2026-05-01T12:00:00Z"')
