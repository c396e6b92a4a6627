"""One shard of a projection: loads its states, keeps them up to date, and saves snapshots.

A process holds a shard while it uses it, or while it has its lease. So each shard is held by at least one process,
which fires its timers and saves its states before their entries are trimmed.

If Redis loses entries, processes may have read different parts of them. Each notes how far it had come: its basis. The
highest basis replaces the snapshot, and all others load that snapshot. Then they agree again.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Generic, TypeVar

from zzol_relay.core.entry_ids import entry_order
from zzol_relay.core.errors import BrokerUnavailableError, ConfigurationError
from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import EntriesMissed, ListenerFailed, LoopFailed, Observer
from zzol_relay.projections.state_type import Misfit, StateType, is_other_type
from zzol_relay.projections.states import Apply, Change, States
from zzol_relay.projections.timers import Timer, Timers
from zzol_relay.streams.entry import Entry
from zzol_relay.streams.projection_store import Header, Lease, ProjectionStore
from zzol_relay.streams.subscription import Loss, Subscription

__all__ = ["Context", "Shard"]

S = TypeVar("S")
T = TypeVar("T")

_log = get_logger("zzol_relay.projection")

_ROUND = 1.0
_RETRY = 0.25
_LEASE = 4.0
_LINGER = 10.0
"""Seconds for which a channel counts as used after it was asked for."""
_STATES_AT_ONCE = 50
"""After encoding or decoding so many, let the event loop deliver entries."""
_GAP_WAIT = 2.5
"""Seconds to wait for a newer snapshot if entries behind the present one were trimmed."""


@dataclasses.dataclass(frozen=True, slots=True)
class Context(Generic[S]):
    """What all shards of a projection share. ``keep`` is how many changes a shard remembers."""

    name: str
    store: ProjectionStore
    subscription: Subscription
    snapshot_interval: float
    keep: int
    apply: Apply[S]
    type: StateType[S]
    timers: Callable[[S | None], tuple[Timer, ...]]
    in_use: Callable[[str], bool] | None
    changed: Callable[[Entry, Change[S]], None]
    loaded: Callable[[], None]
    observe: Observer


class Shard(Generic[S]):
    """``states`` is None while this process does not hold the shard. ``error`` is why the last round failed."""

    def __init__(self, key: str, context: Context[S], timers: Timers) -> None:
        self.key = key
        self.timers = timers
        self.states: States[S] | None = None
        self.error: Exception | None = None
        self._context = context
        self._epoch = ""
        self._basis: tuple[int, ...] = ()
        # The snapshot from which our states differ only in their unsaved keys, if there is one.
        self._saved: Header | None = None
        self._asked: dict[str, float] = {}
        self._ahead = False
        self._losses = 0
        self._arrived: list[Entry] | None = None
        self._wake = asyncio.Event()
        self._round_done = asyncio.Event()

    def use(self, key: str) -> None:
        """Somebody asks for the channel with this key."""
        if self._context.in_use is not None:
            self._asked[key] = time.monotonic()
        if self.states is None and self.error is None:
            self._wake.set()

    async def next_round(self) -> None:
        """Wait until a round has ended, well or not."""
        await self._round_done.wait()

    def receive(self, entries: Sequence[Entry]) -> None:
        """Apply new entries."""
        if self._arrived is not None:
            self._arrived += entries
        states = self.states
        if states is None:
            return
        changed = {}
        for entry in entries:
            # Loading may have come further than the subscription.
            self._ahead = self._ahead and entry_order(entry.id) <= entry_order(states.position)
            change = states.recent.get(entry.id) if self._ahead else states.apply(entry)
            if change is not None:
                changed[change.key] = states.by_key.get(change.key)
                self._context.changed(entry, change)
        for key, state in changed.items():
            self.timers.set(key, self._context.timers(state))

    def lost(self, loss: Loss) -> None:
        """The subscription cannot deliver some entries."""
        self._losses += 1
        self._wake.set()
        if isinstance(loss, EntriesMissed):
            # Another process may have read them, and saved a snapshot.
            self._forget()
        elif self.states is not None:
            self._basis = max(self._basis, entry_order(self.states.position))
            self._epoch, self._ahead = self._context.subscription.epoch(self.key), False
            self.states.rewind(self._context.subscription.end(self.key))

    async def run(self) -> None:
        """Look after the shard until cancelled."""
        while True:
            self._wake.clear()
            try:
                await self._round()
                self.error = None
            except Exception as error:
                text = f"{type(error).__name__}: {error}"
                if type(error) is not type(self.error):
                    _log.warning("cannot load or save a projection", extra={"key": self.key, "error": text})
                self._context.observe(LoopFailed(f"projection {self._context.name}", text, _RETRY))
                self.error = error
            self._round_done.set()
            self._round_done.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_RETRY if isinstance(self.error, BrokerUnavailableError) else _ROUND):
                    await self._wake.wait()

    async def hand_over(self) -> None:
        """Give up the lease, and save what the snapshot does not have yet."""
        if self.states is not None and self.error is None:
            await self._save(await self._context.store.lease(self.key, 0, used=False), interval=0)

    async def _round(self) -> None:
        context = self._context
        lease = await context.store.lease(self.key, _LEASE, used=self._is_used())
        self.timers.clock.set(lease.now)
        self.timers.owner = lease.owner
        if not lease.owner and not self._is_used():
            # Redis may have lost data just now. Then this is the only copy.
            if await self._save(lease, interval=0) and not self._is_used():
                self._forget()
                context.subscription.close(self.key)
            return
        repaired = await self._was_repaired(lease)
        if not repaired:
            # A process that has all states saves first.
            lacks_some = self.states is not None and self.states.set_aside
            await self._save(lease, context.snapshot_interval + _ROUND * (3 if lacks_some else not lease.owner))
        if self.states is None or repaired or (lease.header.epoch == self._epoch and lease.header.basis > self._basis):
            await context.subscription.open(self.key)
            if not await self._load(accept_gap=False):
                await asyncio.sleep(_GAP_WAIT)
                await self._load(accept_gap=True)

    async def _was_repaired(self, lease: Lease) -> bool:
        """Whether an operator or another process has replaced a saved state that we have set aside."""
        if self.states is None or not (misfits := self.states.set_aside):
            return False
        # After Redis has lost data, our states may be the only copy.
        if lease.header.epoch != self._epoch or lease.header.basis < self._basis:
            return False
        saved = await self._context.store.read_some(self.key, list(misfits))
        return saved != [misfit.saved for misfit in misfits.values()]

    def _is_used(self) -> bool:
        in_use = self._context.in_use
        if in_use is None:
            return True
        now = time.monotonic()
        for key in [key for key, at in self._asked.items() if now - at > _LINGER]:
            if in_use(key):
                self._asked[key] = now
            else:
                del self._asked[key]
        return bool(self._asked)

    def _forget(self) -> None:
        self.states = None
        self.timers.clear()

    async def _save(self, lease: Lease, interval: float) -> bool:
        """Returns False if a snapshot was due, and Redis did not take it."""
        states, old = self.states, lease.header
        if states is None:
            return True
        if old != self._saved:
            # Another process has saved. It may have missed entries without knowing it, so never build on its work.
            self._saved = None
            states.unsaved.clear()
        if old.epoch == self._epoch and old.basis >= self._basis:
            newer = old.basis == self._basis and entry_order(states.position) > entry_order(old.position)
            if not newer or abs(lease.now - old.saved) < interval * 1000:
                return True
        header = Header(self._epoch, self._basis, states.position, lease.now)
        whole = self._saved is None or old.epoch != self._epoch
        changed: Mapping[str, S | Misfit | None] = (
            {**states.by_key, **states.set_aside} if whole else {key: states.by_key.get(key) for key in states.unsaved}
        )
        # If this attempt fails, the next one saves everything.
        self._saved = None
        states.unsaved.clear()
        encoded = await _convert(changed, self._context.type.encode)
        if not await self._context.store.save(self.key, header, encoded, replaces=old, whole=whole):
            return False
        self._saved = header
        return True

    async def _load(self, *, accept_gap: bool) -> bool:
        """Read the snapshot and the entries behind it. Returns False if it stopped at a gap."""
        context, losses = self._context, self._losses
        epoch = context.subscription.epoch(self.key)
        header, data = await context.store.read(self.key)
        states = States(await _convert(data, context.type.decode), header.position, context.apply, context.keep)
        self._report_misfits(states)
        basis = header.basis if header.epoch == epoch else max(header.basis, entry_order(header.position))
        try:
            while True:
                # The pages contain everything that has arrived until now.
                self._arrived = []
                page = await context.store.entries(self.key, states.position)
                if page.gap:
                    if not accept_gap:
                        return False
                    _log.error(
                        "entries were trimmed before a snapshot had them; the projection goes on without them",
                        extra={"key": self.key, "behind": states.position},
                    )
                    context.observe(LoopFailed(f"projection {context.name}", "entries were trimmed", 0.0))
                    basis = (*max(basis[:2], entry_order(states.position)), self.timers.clock.now())
                for entry in page.entries:
                    states.apply(entry)
                if page.last:
                    break
            for entry in self._arrived:
                if entry_order(entry.id) > entry_order(states.position):
                    states.apply(entry)
        finally:
            self._arrived = None
        if losses != self._losses or not epoch:
            raise BrokerUnavailableError("Redis was away or lost entries while the shard was loaded")
        self._forget()
        self.states, self._epoch, self._basis, self._ahead = states, epoch, basis, True
        self._saved = header
        for key, state in states.by_key.items():
            self.timers.set(key, context.timers(state))
        context.loaded()
        return True

    def _report_misfits(self, states: States[S]) -> None:
        """Raises ``ConfigurationError`` if the type of the state has changed."""
        if not states.set_aside:
            return
        context = self._context
        key, misfit = next(iter(states.set_aside.items()))
        if is_other_type(states.set_aside, len(states.by_key)):
            raise ConfigurationError(
                f"the snapshot of the projection {context.name!r} does not fit its state: {misfit.error}. Give new"
                " fields a default, or raise its version to compute the states anew from what the stream still has"
            )
        _log.error(
            "saved states do not fit their type; their channels ignore all events until you repair them",
            extra={"key": self.key, "states": len(states.set_aside), "example": key, "error": misfit.error},
        )
        context.observe(ListenerFailed(context.subscription.stream, misfit.error))


async def _convert(by_key: Mapping[str, S], convert: Callable[[S], T]) -> dict[str, T]:
    """Convert the values of this moment, without holding up the event loop."""
    converted = {}
    for key, value in dict(by_key).items():
        converted[key] = convert(value)
        if len(converted) % _STATES_AT_ONCE == 0:
            await asyncio.sleep(0)
    return converted
