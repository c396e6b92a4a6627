"""Concurrent random transactions that record events, and a check of the outcome.

Each event has a row in the table ``fact``, written in the same transaction, so the database itself tells which events
were committed. The table ``clock`` has each channel's latest named timer, and ``ended`` those that were canceled or
replaced.

No transaction breaks a documented rule about locks, so any deadlock that it didn't provoke is a fault.
"""

import asyncio
import dataclasses
import itertools
import random
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.support.outbox import column, execute
from tests.support.requirements import require_module
from tests.support.streams import entries, outbox_rows
from tests.support.waiting import wait_until
from zzol_relay import Event

DRIVERS = ("pymysql", "mysqldb", "aiomysql", "asyncmy")
PLAYERS = 3
SHARED_CHANNELS = ("room:a", "room:b", "room:c")


def with_session(url, driver, function, **options):
    """Call ``function(session)``. For an async driver, that is the synchronous side of an ``AsyncSession``."""

    async def call_async():
        async_engine = create_async_engine(url, **options)
        try:
            async with AsyncSession(async_engine) as session:
                await session.run_sync(function)
        finally:
            await async_engine.dispose()

    require_module("MySQLdb" if driver == "mysqldb" else driver)
    url = url.set(drivername=f"mysql+{driver}")
    if driver in ("aiomysql", "asyncmy"):
        asyncio.run(call_async())
        return
    engine = create_engine(url, **options)
    try:
        with Session(engine) as session:
            function(session)
    finally:
        engine.dispose()


@dataclasses.dataclass
class Recorded:
    """An event, with the ticks before and after the first commit that followed it."""

    player: int
    event: Event
    commit_began: int = 0
    commit_ended: int = 0


class Game:
    """``play`` runs the transactions, and ``check`` compares the stream with the database."""

    def __init__(self, relay, engine, seed):
        self.relay = relay
        self.engine = engine
        self.seed = seed
        self.ticks = itertools.count(1)
        self.recorded = {}
        self.channels = {}
        execute(engine, "CREATE TABLE fact (number INT PRIMARY KEY)")
        execute(engine, "CREATE TABLE weight (id SERIAL)")
        execute(engine, "CREATE TABLE seat (id INT PRIMARY KEY, taken INT DEFAULT 0)")
        for seat in range(2 * PLAYERS + 1):
            execute(engine, f"INSERT INTO seat (id) VALUES ({seat})")
        execute(engine, "CREATE TABLE clock (channel CHAR(6) PRIMARY KEY, number INT)")
        execute(engine, "CREATE TABLE ended (number INT, how CHAR(8))")
        for channel in SHARED_CHANNELS:
            execute(engine, f"INSERT INTO clock VALUES ('{channel}', NULL)")
            # The manual names the deadlock that is possible when a name's very first use rolls back.
            with relay.begin(engine) as connection:
                relay.cancel(connection, channel=channel, name="turn")

    def play(self, driver, transactions):
        with ThreadPoolExecutor(PLAYERS) as threads:
            list(threads.map(lambda number: Player(self, number).play(driver, transactions), range(PLAYERS)))

    def check(self, redis_client):
        wait_until(lambda: not column(self.engine, "SELECT id FROM zzol_outbox_scheduled WHERE ended_at IS NULL"))
        rows = outbox_rows(self.engine, "channel, sequence, payload")
        wait_until(lambda: len(entries(redis_client)) >= len(rows))
        found = entries(redis_client)
        sent = sorted(entry.data for entry in found)
        canceled = set(column(self.engine, "SELECT number FROM ended WHERE how = 'canceled'"))
        # A timer may have fired before it was replaced.
        replaced = set(column(self.engine, "SELECT number FROM ended WHERE how = 'replaced'")).difference(sent)
        assert sent == sorted(set(column(self.engine, "SELECT number FROM fact")) - canceled - replaced)
        for channel in {row.channel for row in rows}:
            of_channel = [entry for entry in found if self.channels[entry.data] == channel]
            assert [entry.sequence for entry in of_channel] == list(range(1, len(of_channel) + 1))
            self._check_order([entry for entry in of_channel if entry.type != "timer"])

    def _check_order(self, found):
        last_of_player = {}
        last_commit_began = 0
        for entry in found:
            recorded = self.recorded[entry.data]
            assert recorded.event.sequence == entry.sequence
            assert entry.data > last_of_player.get(recorded.player, 0), "not in the order of the calls"
            assert recorded.commit_ended > last_commit_began, "overtaken by a later commit"
            last_of_player[recorded.player] = entry.data
            last_commit_began = max(last_commit_began, recorded.commit_began)


class Player:
    def __init__(self, game, number):
        self.game = game
        self.relay = game.relay
        self.number = number
        self.random = random.Random(f"{game.seed} {number}")
        self.own_channel = f"room:own{number}"
        self.level = "READ COMMITTED" if number else "REPEATABLE READ"
        self.uncommitted = []
        self.savepoints = []
        self.steps = {
            self.record: 8,
            self.record_first: 2,
            self.record_all: 2,
            self.record_now: 2,
            self.schedule: 2,
            self.lock_shared_row: 5,
            self.read: 1,
            self.raw_commit: 2,
            self.raw_rollback: 1,
            self.swallow_deadlock: 0.3,
        }
        # The manual names the gap lock that MySQL takes when a savepoint is rolled back at REPEATABLE READ.
        if game.engine.dialect.is_mariadb or self.level == "READ COMMITTED":
            self.steps |= {self.savepoint: 3, self.roll_back_to_savepoint: 3, self.nested: 1}

    def play(self, driver, transactions):
        def run(session):
            self.session = session
            for _ in range(transactions):
                self.transact()

        with_session(self.game.engine.url, driver, run, isolation_level=self.level)

    def transact(self):
        self.raw = self.session.connection().connection
        self.send = self.raw.cursor().execute
        self.savepoints = []
        self.timer_channel = self.random.choice([None, *SHARED_CHANNELS])
        for step in self.random.choices(list(self.steps), list(self.steps.values()), k=self.random.randint(1, 9)):
            step()
        if self.random.random() < 0.8:
            self.commit(self.session.commit)
        else:
            self.session.rollback()

    def commit(self, commit):
        began = next(self.game.ticks)
        commit()
        for recorded in self.uncommitted:
            recorded.commit_began = began
            recorded.commit_ended = next(self.game.ticks)
        self.uncommitted = []
        self.savepoints = []

    def new_event(self, channel=None):
        channel = channel or self.random.choice([*SHARED_CHANNELS, self.own_channel])
        event_id = uuid.uuid4() if self.random.random() < 0.2 else None
        return Event(channel, "moved", next(self.game.ticks), event_id=event_id)

    def save(self, event):
        self.send(f"INSERT INTO fact VALUES ({event.data})")
        self.game.channels[event.data] = event.channel
        return event

    def remember(self, event):
        self.uncommitted.append(Recorded(self.number, event))
        self.game.recorded[event.data] = self.uncommitted[-1]
        return event

    def record(self):
        self.remember(self.relay.record(self.session, self.save(self.new_event())))

    def record_first(self):
        self.save(self.remember(self.relay.record(self.session, self.new_event())))

    def record_all(self):
        for event in self.relay.record_all(self.session, [self.save(self.new_event()) for _ in range(3)]):
            self.remember(event)

    def record_now(self):
        self.remember(self.relay.record_now(self.session, self.save(self.new_event(self.own_channel))))

    def schedule(self):
        timer = dataclasses.replace(self.new_event(), type="timer")
        self.relay.record(self.session, self.save(timer), at=timedelta(milliseconds=self.random.randrange(50)))

    def lock_shared_row(self):
        """A transaction competes for one seat or one timer, before or after it records."""
        if self.timer_channel is None:
            self.send(f"UPDATE seat SET taken = taken + 1 WHERE id = {2 * PLAYERS}")
        elif self.random.random() < 0.7:
            timer = dataclasses.replace(self.new_event(self.timer_channel), type="timer", event_id=None)
            delay = timedelta(milliseconds=self.random.randrange(50))
            self.relay.record(self.session, self.save(timer), at=delay, name="turn")
            self.set_clock(timer.data, "replaced")
        elif self.relay.cancel(self.session, channel=self.timer_channel, name="turn"):
            self.set_clock("NULL", "canceled")

    def set_clock(self, number, how):
        where = f"WHERE channel = '{self.timer_channel}'"
        self.send(f"INSERT INTO ended SELECT number, '{how}' FROM clock {where} FOR UPDATE")
        self.send(f"UPDATE clock SET number = {number} {where}")

    def read(self):
        self.session.execute(text("SELECT COUNT(*) FROM fact"))

    def savepoint(self):
        self.savepoints.append(f"s{next(self.game.ticks)}")
        self.send(f"SAVEPOINT {self.savepoints[-1]}")

    def roll_back_to_savepoint(self):
        if self.savepoints:
            del self.savepoints[self.random.randrange(len(self.savepoints)) + 1 :]
            self.send(f"ROLLBACK TO {self.savepoints[-1]}")

    def nested(self):
        savepoint = self.session.begin_nested()
        self.session.connection()
        self.random.choice([self.record, self.record_now])()
        self.random.choice([savepoint.commit, savepoint.rollback])()

    def raw_commit(self):
        sql = self.random.choice([None, "commit", "START TRANSACTION", f"DROP TABLE IF EXISTS nothing{self.number}"])
        self.commit(self.raw.commit if sql is None else lambda: self.send(sql))

    def raw_rollback(self):
        self.random.choice([self.raw.rollback, lambda: self.send("ROLLBACK WORK")])()
        self.savepoints = []

    def swallow_deadlock(self):
        """Lock two seats in the opposite order of a heavier transaction, so that the server picks ours."""
        first, second = (f"UPDATE seat SET taken = taken + 1 WHERE id = {2 * self.number + n}" for n in (0, 1))
        with create_engine(self.game.engine.url, poolclass=NullPool).connect() as other, ThreadPoolExecutor() as thread:
            other.exec_driver_sql(f"INSERT INTO weight VALUES {','.join(['()'] * 300)}")
            other.exec_driver_sql(second)
            self.send(first)
            waiting = thread.submit(other.exec_driver_sql, first)
            with pytest.raises(Exception, match="1213"):
                self.send(second)
            waiting.result()
        self.savepoints = []
