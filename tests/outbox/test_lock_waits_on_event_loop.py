"""A ``Session`` on an event loop waits for a channel's holder if that one can commit without the loop."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from loadtest.harness.proxy import TcpProxy
from tests.outbox.sync_commits import commit, types
from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import RecordingError
from zzol_relay.outbox import loop_locks

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("relay_tables"), pytest.mark.main_path]

DRIVERS = pytest.mark.parametrize("driver", ["aiomysql", "asyncmy"])


def start_statement(threads, engine, holder, statement, then):
    def run():
        holder.execute(text(statement))
        then()

    finished = threads.submit(run)
    wait_until(
        lambda: finished.done() or statement in column(engine, "SELECT info FROM information_schema.processlist")
    )
    return finished


@ON_MARIADB_11_TOO
async def test_a_session_waits_for_a_holder_whose_thread_runs_a_slow_statement(producer, engine, monkeypatch):
    monkeypatch.setattr(loop_locks, "_ACTIVE_HOLDER_TIMEOUT_SECONDS", 60)
    with Session(engine) as holder, ThreadPoolExecutor() as threads:
        producer.record_now(holder, "room:A", "first")
        start_statement(threads, engine, holder, "SELECT SLEEP(1.5)", holder.commit)
        commit(producer, engine)
    assert types(engine) == ["first", "sync"]


async def test_a_session_is_refused_when_the_holders_thread_has_finished_without_a_commit(producer, engine):
    with Session(engine) as holder, ThreadPoolExecutor() as threads:
        producer.record_now(holder, "room:A", "first")
        start_statement(threads, engine, holder, "SELECT SLEEP(0.5)", lambda: None)
        with pytest.raises(RecordingError, match="another Session"):
            commit(producer, engine)


async def test_the_wait_ends_if_the_holders_statement_waits_for_the_loop(producer, engine):
    execute(engine, "CREATE TABLE seat (id INT PRIMARY KEY)")
    with Session(engine) as holder, ThreadPoolExecutor() as threads, Session(engine) as third:
        third.execute(text("INSERT INTO seat VALUES (1)"))
        producer.record_now(holder, "room:A", "first")
        start_statement(threads, engine, holder, "INSERT INTO seat VALUES (1)", holder.commit)
        with pytest.raises(RecordingError, match="another Session"):
            commit(producer, engine)
    assert types(engine) == ["first"]


async def test_a_rollback_of_a_new_channel_lets_both_waiters_commit(producer, engine, monkeypatch):
    """The waiter on the loop makes one attempt, and notices the rollback without another."""
    monkeypatch.setattr(loop_locks, "_RETRY_INTERVAL_SECONDS", 600)
    with Session(engine) as holder, ThreadPoolExecutor() as threads:
        producer.record_now(holder, "room:A", "first")
        on_a_thread = threads.submit(commit, producer, engine)
        start_statement(threads, engine, holder, "SELECT SLEEP(0.3)", holder.rollback)
        commit(producer, engine)
        on_a_thread.result()
    assert types(engine) == ["sync", "sync"]


@ON_ONE_DATABASE
@pytest.mark.parametrize(
    ("driver", "run"), [("aiomysql", asyncio.run), ("asyncmy", uvloop.run)], ids=["aiomysql-asyncio", "asyncmy-uvloop"]
)
def test_a_session_waits_for_a_slow_commit(driver, run, engine, make_relay):
    async def play(proxy):
        url = engine.url.set(drivername=f"mysql+{driver}")
        async_engine = create_async_engine(url, connect_args={"port": proxy.port})
        async with AsyncSession(async_engine) as holder:
            await relay.arecord_now(holder, "room:A", "async")
            proxy.stall("client")
            committing = asyncio.create_task(holder.commit())
            # The task writes its COMMIT in one iteration, and an older uvloop sends it before the next.
            for _ in range(3):
                await asyncio.sleep(0)
            resume = threading.Timer(2, proxy.resume)
            resume.start()
            commit(relay, engine)
            resume.join()
            await committing
        await async_engine.dispose()

    relay = make_relay(engine, worker=False, mode="polling", start=False)
    with TcpProxy(engine.url.host, engine.url.port) as proxy:
        run(play(proxy))
    assert types(engine) == ["async", "sync"]


@ON_ONE_DATABASE
@DRIVERS
def test_a_commit_that_uvloop_has_not_sent_causes_no_lock_timeout(driver, producer, engine):
    """The job ``oldest`` runs this with a uvloop that buffers each write."""
    buffers_writes = tuple(map(int, uvloop.__version__.split(".")[:2])) < (0, 23)

    async def commit_in_same_iteration():
        assert commits
        commit(producer, engine)

    async def play():
        async with AsyncSession(async_engine) as holder:
            await producer.arecord_now(holder, "room:A", "async")
            _, error = await asyncio.gather(holder.commit(), commit_in_same_iteration(), return_exceptions=True)
        await async_engine.dispose()
        return error

    commits = []
    async_engine = create_async_engine(engine.url.set(drivername=f"mysql+{driver}"))
    event.listen(async_engine.sync_engine, "commit", commits.append)
    error = uvloop.run(play())
    assert isinstance(error, RecordingError) if buffers_writes else error is None
    assert types(engine) == (["async"] if buffers_writes else ["async", "sync"])
