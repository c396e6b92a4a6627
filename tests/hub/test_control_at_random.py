"""After random subscribes, kicks, bans and reconnects on two hubs, clients receive what ``control_model.py`` predicts.

To run other seeds, give one number or an inclusive range::

    TEST_SEEDS=1-50 .venv/bin/python -m pytest tests/hub/test_control_at_random.py

A seed fixes the calls, but not the timing. Each call reaches both hubs before the next is made, but may not have taken
effect yet, because the test postpones the wait for confirmations. Each round of calls ends with a *probe*: an event in
every channel, which only its members may receive.
"""

import asyncio
import contextlib
import functools
import itertools
import random
import time
from types import SimpleNamespace

import pytest

from tests.hub.control_model import BRIEF, CHANNELS, LASTING, OWN, Model
from tests.support.directives import Backend, player
from tests.support.selection import seeds
from tests.support.waiting import until
from zzol_relay.hub import RefusedError
from zzol_relay.hub.control import directives
from zzol_relay.hub.redis.confirmations import Confirmations

USUAL_SEEDS = (3, 2, 14, 29)
"""Between them, these let subscriptions expire, withdraw waiting subscribes, and subscribe a blocked client."""
ROUNDS = 10
BRIEF_SECONDS = 0.25
LIMITS = {"ping_interval": 0.2, "kick_wait": 60, "refresh_grace": 600}
"""Expiries are checked often. Anything that waits for one of the other two limits fails the test."""


async def assert_soon(observe, expected):
    # After a timeout, the comparison shows the difference.
    with contextlib.suppress(TimeoutError):
        await until(lambda: observe() == expected)
    assert observe() == expected


class Run:
    """Makes each call on both the hubs and the model, and prints it for the failure report."""

    def __init__(self, seed, backend):
        self.random = random.Random(seed)
        self.backend = backend
        self.model = Model()
        self.servers = []
        self.peers = {}
        self.numbers = itertools.count()
        self.forbidden = []
        self.confirmations = []
        self.last_expiry = 0
        self.may_join = asyncio.Event()
        self.may_join.set()

    async def snapshot(self, member):
        await self.may_join.wait()

    async def play(self):
        for device in self.model.devices:
            if not device.is_online or self.random.random() < 0.3:
                await self.reconnect(device)
            if device.is_online and self.random.random() < 0.25:
                await self.join(device, self.random.choice(CHANNELS))
        await self.settle()
        # The calls of a round concern one user and channel, so that they interfere with each other.
        play_round = self.random.choice([self.expiring_round, self.overlapping_round, self.overlapping_round])
        device = self.random.choice(self.model.devices)
        channel = self.random.choice(CHANNELS)
        if device.channels.get(channel) == OWN and self.random.random() < 0.5:
            play_round = self.half_open_round
        print(play_round.__name__, channel, self.model.devices)
        await play_round(device, channel)

    async def expiring_round(self, device, channel):
        for _ in range(self.random.randint(1, 4)):
            await self.call(device, channel, self.random.choice([BRIEF, BRIEF, LASTING]))
        if BRIEF not in self.model.blocks.values() and self.random.random() < 0.3:
            await until(self.is_idle)
            await self.reconnect(device)
        await until(lambda: time.time() > self.last_expiry)
        self.model.expire()
        await self.settle()
        await self.check(self.probe())

    async def overlapping_round(self, device, channel):
        """Joins wait for their snapshots, and removals wait for an event that hasn't reached Redis."""
        self.may_join.clear()
        committed_before = self.probe(send=False)
        for _ in range(self.random.randint(2, 5)):
            await self.call(device, channel, LASTING)
        self.backend.send()
        await assert_soon(lambda: self.members() - self.expected_members(), set())
        committed_after = self.probe()
        self.may_join.set()
        await self.check(committed_before + committed_after)

    async def half_open_round(self, device, channel):
        """The device misses a kick, and tries to resume its subscription on a new connection."""
        position = self.peers[device].positions[channel]
        self.peers[device].websocket.transport.pause_reading()
        await self.random.choice(self.servers).hub.unsubscribe(channel, device.user)
        self.model.unsubscribe(device.user, channel)
        await self.reach_both_hubs()
        await self.reconnect(device)
        await self.peers[device].ask("subscribe", channel=channel, **position)
        await self.settle()
        await self.check(self.probe())

    async def call(self, device, channel, duration):
        model, user = self.model, device.user
        hub = self.random.choice(self.servers).hub
        only = device if device.is_online and self.random.random() < 0.25 else None
        target = {"client": self.peers[device].id} if only else {"user": user}
        blocked_in = [where for who, where in model.blocks if who == user]
        weights = {"subscribe": 8, "unsubscribe": 4, "disconnect": 1, "block": 2, "unblock": 10 * len(blocked_in)}
        if model.blocks.get((user, channel)) == BRIEF:
            # The result would depend on whether the block has ended yet.
            del weights["subscribe"]
        (action,) = self.random.choices(list(weights), list(weights.values()))
        match action:
            case "subscribe":
                is_refused = only is None and channel in blocked_in
                with pytest.raises(RefusedError) if is_refused else contextlib.nullcontext():
                    await hub.subscribe(channel, **target, until=self.expiry(duration))
                model.subscribe(user, channel, duration, only)
            case "unsubscribe":
                await hub.unsubscribe(channel, **target)
                model.unsubscribe(user, channel, only)
            case "disconnect":
                await hub.disconnect(**target)
                model.disconnect(user, only)
            case "block":
                channel = self.random.choice([channel, channel, None])
                await hub.block(user, channel, until=self.expiry(duration))
                model.block(user, channel, duration)
            case "unblock":
                channel = self.random.choice(blocked_in)
                await hub.unblock(user, channel)
                model.unblock(user, channel)
        print(" ", action, only.name if only and "block" not in action else user, channel, duration)
        await self.reach_both_hubs()

    def expiry(self, duration):
        if duration == LASTING:
            return self.random.choice([None, time.time() + 3600])
        self.last_expiry = time.time() + BRIEF_SECONDS
        return self.last_expiry

    async def reconnect(self, device):
        print("  reconnect", device.name)
        if device in self.peers:
            await self.peers[device].cut()
        # After an unsubscribe by client ID, the other hub learns in the background that the subscription has ended.
        await assert_soon(lambda: self.stored(device.user) - self.model.stored.keys(), set())
        self.peers[device] = await player(
            self.random.choice(self.servers),
            device.user,
            like=SimpleNamespace(positions={channel: {} for channel in CHANNELS}),
            allow=CHANNELS,
            channels=device.token_channels,
        )
        self.model.connect(device)

    async def join(self, device, channel):
        print("  join", device.name, channel)
        await self.peers[device].ask("subscribe", channel=channel)
        self.model.join(device, channel)
        if device.channels.get(channel) == OWN:
            # A client's own subscription starts at the hub's position, which may still be before the last probe.
            self.forbidden = [(what, got) for what, got in self.forbidden if what[:2] != (device.name, channel)]

    def probe(self, send=True):
        """Record an event in each channel, and return the deliveries that must follow."""
        number = next(self.numbers)
        required = []
        for channel in CHANNELS:
            self.backend.record(channel, number, send=False)
            for device, peer in self.peers.items():
                delivery = (device.name, channel, number), peer.got[channel]
                if channel in device.channels:
                    required.append(delivery)
                elif send:
                    # An event that is sent later may also reach those who join in the meantime.
                    self.forbidden.append(delivery)
        if send:
            self.backend.send()
        return required

    async def check(self, required):
        await self.settle()
        await assert_soon(lambda: [what for what, received in required if what[-1] not in received], [])
        leaked = [what for what, received in self.forbidden if what[-1] in received]
        assert not leaked

    async def settle(self):
        await until(self.is_idle)
        while self.confirmations:
            assert await self.confirmations.pop()() == []
        await assert_soon(self.members, self.expected_members())
        await assert_soon(lambda: set(self.open_peers()), {each.name for each in self.model.devices if each.is_online})

    async def reach_both_hubs(self):
        """Hubs receive directives in order, so one that knows of a new block has received all earlier calls."""
        marker = f"marker-{next(self.numbers)}", CHANNELS[0]
        await self.servers[0].hub.block(*marker)
        await until(lambda: all(each.hub._registry.blocks.get(*marker) for each in self.servers))

    def is_idle(self):
        return not any(each.hub._directives._queues for each in self.servers)

    def stored(self, user):
        return {(user, name) for each in self.servers for name in each.hub._registry.subscriptions.of_user(user)}

    def open_peers(self):
        return {device.name: peer for device, peer in self.peers.items() if peer.websocket.close_code is None}

    def members(self):
        return {(name, channel) for name, peer in self.open_peers().items() for channel in peer.positions}

    def expected_members(self):
        return {(device.name, channel) for device in self.model.devices for channel in device.channels}


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(USUAL_SEEDS))
async def test_clients_receive_what_the_model_predicts(seed, sqlite_engine, make_relay, serve, monkeypatch):
    monkeypatch.setattr(directives, "CHECK_INTERVAL_SECONDS", 0.02)
    monkeypatch.setattr(directives, "_LOCAL_EXECUTION_TIMEOUT_SECONDS", 0.01)
    wait = Confirmations.wait

    async def wait_later(*arguments):
        run.confirmations.append(functools.partial(wait, *arguments))

    monkeypatch.setattr(Confirmations, "wait", wait_later)
    async with contextlib.AsyncExitStack() as exits:
        run = Run(seed, Backend(sqlite_engine, make_relay, serve, exits))
        run.servers = [await run.backend.serve(snapshot=run.snapshot, **LIMITS) for _ in range(2)]
        for _ in range(ROUNDS):
            await run.play()
