"""``relay.guard()``: an effect runs once, whatever happens to its process or to Redis."""

import asyncio
import gc
import uuid
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from tests.support.telemetry_recorder import TelemetryRecorder
from tests.support.timeouts import SHORT, relaxed_settings
from tests.support.timing import within
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import BrokerUnavailableError, GuardBusyError, InvalidEventError
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.direct.redis.guard import Guards
from zzol_relay.telemetry import GuardFinished

ID = uuid.UUID(int=1)
KEYS = f"zzol:{{guard:email:{ID}}}"


@asynccontextmanager
async def guards(url: str, **options: Any) -> AsyncIterator[tuple[Guards, TelemetryRecorder]]:
    facts = TelemetryRecorder()
    made = Guards(relaxed_settings(redis_url=url, **options), facts)
    yield made, facts
    await made.close()


def locked(client: Any, keys: str = KEYS) -> bool:
    """Whether a caller holds the lock. A freed lock is empty for a millisecond."""
    return bool(client.get(f"{keys}:lock"))


async def is_first(guard: Any) -> bool:
    """Enter a guard and leave it. Returns whether this caller had to run the effect."""
    async with guard as first:
        return first


def outcomes(facts: TelemetryRecorder) -> list[str]:
    return [fact.outcome for fact in facts.of(GuardFinished)]


async def test_only_the_first_caller_runs_the_effect(redis_server, redis_client):
    async with guards(redis_server.url, guard_retention=3000, guard_lease=500) as (made, facts):
        async with made.guard("email", ID) as first:
            assert first
            assert 400_000 < redis_client.pttl(f"{KEYS}:lock") <= 500_000
        for _ in range(2):
            assert not await is_first(made.guard("email", str(ID)))
        # A guard with another name is another effect of the same event.
        assert await is_first(made.guard("push", ID))
        assert outcomes(facts) == ["first", "done", "done", "first"]
    assert 2_900_000 < redis_client.pttl(f"{KEYS}:done") <= 3_000_000
    assert not locked(redis_client)
    # One ACL pattern covers all guards, and the two keys of a guard are in one cluster slot.
    assert {key.split("}")[0] for key in redis_client.keys("*email*")} == {KEYS.removesuffix("}")}


async def test_if_the_effect_raises_the_next_caller_runs_it(redis_server, redis_client):
    async with guards(redis_server.url) as (made, facts):
        with pytest.raises(ValueError, match="mine"):
            async with made.guard("email", ID):
                raise ValueError("mine")
        assert not locked(redis_client)
        assert not redis_client.exists(f"{KEYS}:done")

        entered = asyncio.Event()

        async def hanging() -> None:
            async with made.guard("email", ID):
                entered.set()
                await asyncio.sleep(30)

        task = asyncio.create_task(hanging())
        await until(entered.is_set)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        assert await is_first(made.guard("email", ID, wait=0))
        assert outcomes(facts) == ["released", "released", "first"]


@pytest.mark.extended
async def test_a_long_effect_keeps_its_lock(redis_server, redis_client):
    """It is renewed again and again, each time before it ends."""

    async def renewed() -> None:
        end = redis_client.pexpiretime(f"{KEYS}:lock")
        await until(lambda: redis_client.pexpiretime(f"{KEYS}:lock") > end)

    async with guards(redis_server.url, guard_lease=12) as (made, facts):
        async with made.guard("email", ID):
            await renewed()
            with pytest.raises(GuardBusyError, match=str(ID)):
                async with made.guard("email", ID, wait=0):
                    raise AssertionError("two at once")
            await renewed()
        assert outcomes(facts) == ["busy", "first"]


async def test_a_deadline_that_has_passed_means_not_to_wait(redis_server):
    async with guards(redis_server.url) as (made, _), made.guard("email", ID, wait=-0.5) as first:
        assert first
        with pytest.raises(GuardBusyError):
            await is_first(made.guard("email", ID, wait=-0.5))


@pytest.mark.timed
async def test_a_second_caller_waits_as_long_as_it_has_said(redis_server):
    async with guards(redis_server.url) as (made, _), made.guard("email", ID):
        with within(1.1, at_least=0.45), pytest.raises(GuardBusyError, match=str(ID)):
            async with made.guard("email", ID, wait=0.5):
                raise AssertionError("two at once")


@pytest.mark.parametrize("error", [None, ValueError("mine")], ids=["returns", "raises"])
async def test_a_caller_that_lost_its_lock_does_not_free_the_next_ones(error, redis_server, redis_client):
    """Its event loop was blocked for longer than the lock lasts."""
    async with guards(redis_server.url) as (one, facts), guards(redis_server.url) as (other, _):
        slow, next_ = one.guard("email", ID), other.guard("email", ID)
        assert await slow.__aenter__()
        redis_client.delete(f"{KEYS}:lock")
        assert await next_.__aenter__()
        await slow.__aexit__(type(error) if error else None, error, None)
        assert locked(redis_client), "another's lock is not released"
        await next_.__aexit__(None, None, None)
        assert outcomes(facts) == ["released" if error else "lost"]
        assert redis_client.exists(f"{KEYS}:done")


@pytest.mark.extended
async def test_without_redis_no_effect_starts_and_no_finished_effect_raises(own_redis):
    """An exception after the effect would make the caller repeat it."""
    async with guards(own_redis.url, redis_timeout=SHORT, guard_lease=SHORT) as (made, facts):
        async with made.guard("email", ID) as first:
            assert first
            await asyncio.to_thread(own_redis.kill)
        assert outcomes(facts) == ["unmarked"]
        with within(SHORT + 0.3), pytest.raises(BrokerUnavailableError):
            async with made.guard("email", ID):
                raise AssertionError("unguarded")
        await asyncio.to_thread(own_redis.start)
        assert await is_first(made.guard("email", ID))


async def test_a_lock_is_freed_if_its_caller_never_learned_of_it(redis_proxy, proxied_url, redis_client):
    """Redis gave the lock, but the reply was lost or the caller was cancelled."""
    async with guards(proxied_url, redis_timeout=SHORT) as (made, _):
        await is_first(made.guard("push", ID))
        redis_proxy.drop_replies()
        with pytest.raises(BrokerUnavailableError):
            async with made.guard("email", ID):
                raise AssertionError("unguarded")
        assert await is_first(made.guard("email", ID, wait=MAX_WAIT))
        redis_proxy.stall("server")
        task = asyncio.create_task(made.guard("other", ID).__aenter__())
        await until(lambda: redis_client.keys("*other*"))
        redis_proxy.heal()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    if task.cancelled():
        assert not locked(redis_client, f"zzol:{{guard:other:{ID}}}")


async def test_names_and_ids_are_checked(redis_server):
    async with guards(redis_server.url) as (made, _):
        for name, event_id in (("no name", ID), ("", ID), ("email", ""), ("email", " a"), ("email", "a}b")):
            with pytest.raises(InvalidEventError):
                made.guard(name, event_id)


async def test_a_missing_id_is_refused(redis_server):
    async with guards(redis_server.url) as (made, _):
        for missing in (None, str(None)):
            with pytest.raises(InvalidEventError, match="event_id: it is None"):
                made.guard("email", missing)


CHILD = """
import asyncio, sys, uuid
from zzol_relay import Settings
from zzol_relay.direct.redis.guard import Guards

async def main():
    guards = Guards(Settings.load(guard_lease=float(sys.argv[2])), lambda event: None)
    print("ready", flush=True)
    sys.stdin.readline()
    for number in range(int(sys.argv[3])):
        async with guards.guard("email", str(uuid.UUID(int=number)), wait=10) as first:
            print(f"{'first' if first else 'done'} {number}", flush=True)
            if sys.argv[1] == "hang":
                await asyncio.sleep(60)
    await guards.close()
    print("end", flush=True)

asyncio.run(main())
"""


@pytest.mark.extended
def test_two_processes_run_each_of_many_effects_once(run_child, redis_server):
    children = [run_child(CHILD, "race", "5", "200", ZZOL_REDIS_URL=redis_server.url) for _ in range(2)]
    for each in children:
        each.wait_for_line("ready")
    for each in children:
        each.send("go")
    for each in children:
        each.wait_for_line("end", 30)
    firsts = [line for each in children for line in each.lines if line.startswith("first")]
    assert sorted(firsts) == sorted(f"first {n}" for n in range(200))


@pytest.mark.extended
def test_after_a_kill_the_next_caller_runs_the_effect(redis_client, run_child, redis_server):
    """Nobody knows whether the effect happened, so it runs again when the lock has expired."""
    keys = f"zzol:{{guard:email:{uuid.UUID(int=0)}}}"
    holder, follower = (run_child(CHILD, how, "60", "1", ZZOL_REDIS_URL=redis_server.url) for how in ("hang", "race"))
    for each in (holder, follower):
        each.wait_for_line("ready")
    holder.send("go")
    holder.wait_for_line("first")
    follower.send("go")
    # The holder has asked once, so the follower was refused twice.
    wait_until(lambda: redis_client.info("commandstats")["cmdstat_eval"]["calls"] >= 3)
    assert follower.lines == ["ready"]
    holder.kill()
    assert 0 < redis_client.pttl(f"{keys}:lock") <= 60_000
    redis_client.pexpire(f"{keys}:lock", 1)
    follower.wait_for_line("first")
    follower.wait_for_line("end")
    assert redis_client.exists(f"{keys}:done")


def test_guards_on_several_event_loops_share_no_connection_and_leave_none(own_redis, own_client):
    made = Guards(relaxed_settings(redis_url=own_redis.url), TelemetryRecorder())

    def connections() -> set[str]:
        return {client["id"] for client in own_client.client_list()}

    before = connections()

    async def main() -> None:
        assert await is_first(made.guard("email", "a"))
        kept = connections()
        for name in "bc":
            assert await asyncio.to_thread(asyncio.run, is_first(made.guard("email", name)))
        assert await is_first(made.guard("email", "d"))
        await until(lambda: connections() == kept)

    asyncio.run(main())
    wait_until(lambda: connections() == before)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("closes", [True, False])
def test_guards_do_not_keep_event_loops_that_were_never_shut_down(redis_server, closes):
    made = Guards(relaxed_settings(redis_url=redis_server.url), TelemetryRecorder())
    loop = asyncio.new_event_loop()
    assert loop.run_until_complete(is_first(made.guard("email", "a")))
    if closes:
        loop.close()
    found = weakref.ref(loop)
    del loop
    assert asyncio.run(is_first(made.guard("email", "b")))
    gc.collect()
    gc.collect()
    assert found() is None


async def test_a_call_from_another_event_loop_leaves_a_clients_connection_alone(redis_server):
    client = AsyncClient(redis_server.url, timeout=MAX_WAIT)
    own = await client.run(("CLIENT", "ID"))
    assert await asyncio.to_thread(asyncio.run, client.run(("CLIENT", "ID"))) != own
    assert await client.run(("CLIENT", "ID")) == own
    client.close()


async def test_a_closed_client_moves_to_another_event_loop_while_the_first_still_runs(redis_server):
    client = AsyncClient(redis_server.url, timeout=MAX_WAIT)
    await client.run(("PING",))
    client.close()

    async def connection_ids():
        ids = [await client.run(("CLIENT", "ID")) for _ in range(2)]
        client.close()
        return ids

    first, second = await asyncio.to_thread(asyncio.run, connection_ids())
    assert first == second
