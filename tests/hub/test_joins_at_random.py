"""Clients join a busy channel in every possible way, and receive what ``docs/clients/recovery.md`` promises.

To run other seeds, give one number or an inclusive range::

    TEST_SEEDS=1-50 .venv/bin/python -m pytest tests/hub/test_joins_at_random.py

A seed fixes the kind of stream, the number of hubs, the events and the joins, but not the timing. Each event's data is
its index in the channel, and the channel's state is the list of those indexes, so a state also shows their order.

The second test mixes outdated states with trimming. The state and the events after it must add up to the truth, unless
the client is told that they don't.
"""

import asyncio
import contextlib
import itertools
import json
import random

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import NEIGHBOUR, add, key
from tests.support.outbox import execute
from tests.support.selection import seeds
from tests.support.site import Site
from tests.support.waiting import until
from zzol_relay import RecordingError, Stream
from zzol_relay.hub import Backend, Rules, Snapshot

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


class OutdatedStates:
    """One channel's goals, and the states that a cache or a backend has kept of them."""

    def __init__(self, seed, engine, make_relay, redis_client):
        self.random = random.Random(seed)
        self.durable = bool(seed & 1)
        self.engine = create_engine(engine.url, isolation_level="READ COMMITTED" if seed & 2 else "REPEATABLE READ")
        streams = [Stream(name="room", shards=2, durable=self.durable)]
        self.new_relay = lambda: make_relay(self.engine, streams, start=False, mode="polling")
        self.writer = self.new_relay()
        self.writer.run_once()
        self.redis = redis_client
        self.goals = []
        self.trimmed = 0
        """How many goals Redis no longer has."""
        self.states = []

    def score(self):
        self.goals.append(len(self.goals))
        with self.writer.begin(self.engine) as connection:
            connection.execute(text("INSERT INTO goal VALUES (:n)"), {"n": self.goals[-1]})
            self.writer.record(connection, CHANNEL, "scored", self.goals[-1])
        self.writer.run_once()

    def trim(self):
        add(self.redis, NEIGHBOUR, 1, 2)
        self.redis.xtrim(key("A"), maxlen=1, approximate=False)
        self.trimmed = len(self.goals)

    def read(self, session):
        return session.scalars(text("SELECT n FROM goal ORDER BY n")).all()

    async def keep_states(self, hub):
        snapshot = await self.writer.snapshot(CHANNEL, self.read)
        (end,) = add(self.redis, NEIGHBOUR, 0)
        page = await hub.history(CHANNEL)
        backends = {"data": snapshot.data, "offset": page["offset"], "epoch": page["epoch"]}
        self.states += [snapshot, Snapshot(snapshot.data, end), backends]
        if self.durable:
            is_late = self.random.random() < 0.3
            with Session(self.engine) as session, contextlib.suppress(RecordingError):
                first = self.read(session) if is_late else self.writer.position(session, CHANNEL)
                self.score()
                second = self.writer.position(session, CHANNEL) if is_late else self.read(session)
                state, position = (first, second) if is_late else (second, first)
                self.states.append({"data": state, **position._asdict()})


@ON_ONE_DATABASE
@pytest.mark.extended
@pytest.mark.parametrize("seed", seeds((0, 1, 2, 3)))
async def test_an_outdated_state_adds_up_or_is_refused(seed, engine, relay_tables, make_relay, redis_client, serve):
    execute(engine, "CREATE TABLE goal (n INT PRIMARY KEY)")
    run = OutdatedStates(seed, engine, make_relay, redis_client)
    state = None
    async with contextlib.AsyncExitStack() as exits:
        exits.callback(run.engine.dispose)
        site = await exits.enter_async_context(Site().running())
        backend = Backend(secret="s" * 20, subscribe=site.url("subscribe"), timeout=20)
        relays = [run.new_relay(), run.new_relay()]
        for relay in (run.writer, *relays):
            exits.push_async_exit(relay)
        with_cache = await serve(relay=relays[0], snapshot=lambda member: state)
        rules = {"room": Rules(subscribe="backend")}
        with_backend = await serve(relay=relays[1], backend=backend, rules=rules, command_timeout=60)
        await run.keep_states(with_cache.hub)
        joined = []
        for number in range(20):
            step = run.random.choice(("score", "score", "trim", "keep"))
            if step == "keep":
                await run.keep_states(with_cache.hub)
            else:
                getattr(run, step)()
            # Don't trim an event before the hubs' readers have it, which would make their clients resubscribe.
            for server in (with_cache, with_backend):
                await server.hub.history(CHANNEL)
            state = run.random.choice(run.states[-8:])
            is_cached = isinstance(state, Snapshot)
            site.answers["subscribe"] = {"result": None if is_cached else state}
            server = with_cache if is_cached else with_backend
            peer = await server.peer(user=str(number))
            reply = await peer.subscribe()
            if "code" in reply:
                included = len(state.data if is_cached else state["data"])
                assert reply["temporary"], reply
                assert not run.durable, reply
                assert included < run.trimmed, reply
            else:
                joined.append((peer, reply["data"]))
                await peer.has(*run.goals[len(reply["data"]) :])
        assert joined
        for peer, initial in joined:
            await until(lambda peer=peer, initial=initial: initial + peer.data == run.goals or peer.pushes)
