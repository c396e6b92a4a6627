"""Clients join a busy channel in every possible way, and receive what ``docs/clients/recovery.md`` promises.

To run other seeds, give one number or an inclusive range::

    TEST_SEEDS=1-50 .venv/bin/python -m pytest tests/hub/test_joins_at_random.py

A seed fixes the kind of stream, the number of hubs, the events and the joins, but not the timing. Each event's data is
its index in the channel, and the channel's state is the list of those indexes, so a state also shows their order.
"""

import asyncio
import contextlib
import itertools
import json
import random

import pytest
from sqlalchemy.orm import Session

from tests.support.selection import seeds
from tests.support.waiting import until
from zzol_relay import Stream
from zzol_relay.hub import Rules, Snapshot

USUAL_SEEDS = (8, 1, 2, 5)
"""Between them, these cover both kinds of stream with one hub and with two."""
CHANNEL = "room:A"
SNAPSHOTS = ("snapshot", "slow snapshot", "old snapshot", "snapshot by the server")
WAYS = ("plain", "history", "position", "by the server", *SNAPSHOTS)
JOINS = 12


class Run:
    def __init__(self, seed, engine, make_relay):
        self.random = random.Random(seed)
        self.durable = self.random.random() < 0.6
        self.hub_count = self.random.choice((1, 2))
        self.engine = engine
        self.make_relay = make_relay
        self.servers = []
        self.states = {}
        self.recorded = set()
        self.sent = 0
        """The number of events that are known to be in Redis. At most one more is on its way."""
        self.joining = True

    async def start(self, serve, exits):
        streams = [Stream(name="room", durable=self.durable)]
        rules = {"room": Rules(history=10_000, without_subscription=["history"])}
        self.writer = self.make_relay(self.engine, streams, start=False, mode="polling")
        exits.push_async_exit(self.writer)
        self.writer.run_once()
        for number in range(self.hub_count):
            relay = self.make_relay(self.engine, streams, start=False, mode="polling")
            exits.push_async_exit(relay)
            self.states[number] = []
            await exits.enter_async_context(relay.subscribe("room", self.listener(number)))
            self.servers.append(await serve(relay=relay, rules=rules, snapshot=self.snapshot_callback(number)))

    def listener(self, number):
        return lambda stream, entries: self.states[number].extend(entries)

    def snapshot_callback(self, number):
        async def snapshot(member):
            way = member.user.partition("/")[0]
            if way not in SNAPSHOTS:
                return None
            entries = list(self.states[number])
            if way == "old snapshot":
                entries = entries[:-4]
            if way == "slow snapshot":
                await self.more_events(3)
                entries = list(self.states[number])
                await self.more_events(3)
            entry_id = None if way == "snapshot" else entries[-1].id
            return Snapshot([entry.json() for entry in entries], entry_id)

        return snapshot

    async def more_events(self, count):
        wanted = self.sent + count
        await until(lambda: self.sent >= wanted)

    def record(self, index):
        with Session(self.engine) as session, session.begin():
            self.writer.record(session, CHANNEL, "t", index)
        self.writer.run_once()

    async def write(self, draws):
        """Send a steady mix of events until all clients have joined, and then a recorded and a direct one."""
        while self.joining:
            await self.send(recorded=draws.random() < 0.3)
            await asyncio.sleep(0.003)
        await self.send(recorded=True)
        await self.send(recorded=False)

    async def send(self, recorded):
        if recorded:
            self.recorded.add(self.sent)
            await asyncio.to_thread(self.record, self.sent)
        else:
            await self.writer.publish(CHANNEL, "t", self.sent)
        self.sent += 1

    async def join(self, way, user, server, caller):
        """Return the client, its initial events, and the indexes from which it must have recoverable and all events."""
        peer = await server.peer(user=user)
        initial = []
        if way.endswith("by the server"):
            peer.positions[CHANNEL] = {}
            await caller.hub.subscribe(CHANNEL, user)
            recoverable_from = self.sent + 1
            reply = (await peer.push())["subscribe"]
        elif way == "history":
            page = await peer.ask("history", channel=CHANNEL, limit=-1, reverse=True)
            initial = [each["data"] for each in reversed(page["publications"])]
            recoverable_from = initial[0]
            reply = await peer.subscribe(recover=True, offset=page["offset"], epoch=page["epoch"])
            assert reply["recovered"]
        elif way == "position":
            page = await caller.hub.history(CHANNEL, 1, reverse=True)
            initial = [json.loads(bytes(page["publications"][0]["data"]))]
            recoverable_from = initial[0]
            await self.more_events(3)
            reply = await peer.subscribe(recover=True, offset=page["offset"], epoch=page["epoch"])
            assert reply["recovered"]
        else:
            reply = await peer.subscribe_retrying()
            recoverable_from = self.sent + 1
        if way in SNAPSHOTS:
            return peer, reply["data"], 0, 0
        # A client that joins a durable stream by itself only gets the direct events that are published from then on.
        all_from = self.sent + 1 if self.durable and way != "by the server" else recoverable_from
        return peer, initial, recoverable_from, all_from

    async def check(self, user, peer, initial, recoverable_from, all_from):
        promised = {index for index in self.recorded if index >= recoverable_from} | set(range(all_from, self.sent))
        with contextlib.suppress(TimeoutError):
            await until(lambda: promised <= {*initial, *peer.data})
        received = [*initial, *peer.data]
        assert promised - set(received) == set(), user
        assert len(received) == len(set(received)), user
        if self.durable and all_from:
            # Direct events may overtake the recorded events that a client is catching up on.
            received = [index for index in received if index in self.recorded]
        assert received == sorted(received), user


@pytest.mark.parametrize("seed", seeds(USUAL_SEEDS))
async def test_a_join_has_no_gap(seed, sqlite_engine, make_relay, serve):
    run = Run(seed, sqlite_engine, make_relay)
    print(f"durable: {run.durable}, hubs: {run.hub_count}")
    async with contextlib.AsyncExitStack() as exits:
        await run.start(serve, exits)
        for recorded in (True, False, False, True, False, False):
            await run.send(recorded)
        await until(lambda: all(len(state) == run.sent for state in run.states.values()))
        writing = asyncio.create_task(run.write(random.Random(run.random.random())))
        joins = {}
        ways = run.random.sample(WAYS, len(WAYS))
        try:
            for number, way in zip(range(JOINS), itertools.cycle(ways)):
                user = f"{way}/{number}"
                server, caller = run.random.choices(run.servers, k=2)
                joins[user] = await run.join(way, user, server, caller)
        finally:
            run.joining = False
            await writing
        for user, join in joins.items():
            await run.check(user, *join)
