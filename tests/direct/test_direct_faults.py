"""Direct events while Redis or the network fails: each call gets its own answer, in time."""

import asyncio
import random
import uuid
from typing import Any

import pytest

from tests.support.direct import tap
from tests.support.streams import entries
from tests.support.timeouts import SHORT
from tests.support.timing import within
from tests.support.waiting import MAX_WAIT
from zzol_relay import BrokerError, BrokerUnavailableError, PublishUncertainError, Stream
from zzol_relay.embedded import free_port
from zzol_relay.telemetry import DirectCircuitChanged, DirectFailed


def cancel_sending() -> None:
    """Cancel the task that sends queued events."""
    for task in asyncio.all_tasks():
        if task.get_name() == "zzol-relay-direct":
            task.cancel()


def by_entry(client: Any) -> dict[str, int]:
    return {entry.entry_id: entry.data["n"] for entry in entries(client)}


@pytest.mark.extended
@pytest.mark.parametrize("outage", ["killed", "frozen"])
async def test_the_circuit_breaker_refuses_at_once_and_closes_by_itself(outage, publisher, own_redis):
    """The first call ends within ``redis_timeout``, the next ones at once."""
    sender = publisher(url=own_redis.url, redis_timeout=SHORT)
    await sender.publish(tap(0))
    await asyncio.to_thread(own_redis.kill if outage == "killed" else own_redis.pause)
    with within(SHORT + 0.3), pytest.raises(BrokerError):
        await sender.publish(tap(1))
    (opened,) = sender.facts.of(DirectCircuitChanged)
    assert opened.open
    assert opened.reason
    for n in range(200):
        with pytest.raises(BrokerUnavailableError, match="Redis is unavailable"):
            # It raises in its first step, before it waits for anything.
            sender.publish(tap(n)).send(None)
    with pytest.raises(BrokerUnavailableError):
        sender.publish_soon(tap(9))
    assert sum(fact.count for fact in sender.facts.of(DirectFailed) if fact.reason == "circuit") == 201
    await asyncio.to_thread(own_redis.start if outage == "killed" else own_redis.resume)
    await sender.available()
    await sender.publish(tap(2))
    assert [fact.open for fact in sender.facts.of(DirectCircuitChanged)] == [True, False]


async def test_after_a_failover_a_new_connection_is_made(publisher, redis_server, redis_client):
    """The old primary still answers, but with READONLY. The probe needs only the right to add entries."""
    redis_client.acl_setuser("player", enabled=True, passwords=["+p"], keys=["zzol:*"], commands=["+xadd"], reset=True)
    sender = publisher(url=redis_server.url.replace("redis://", "redis://player:p@"))
    await sender.publish(tap(0))
    before = {each["id"] for each in redis_client.client_list()}
    redis_client.execute_command("REPLICAOF", "127.0.0.1", str(free_port()))
    with pytest.raises(BrokerUnavailableError, match="READONLY"):
        await sender.publish(tap(1))
    redis_client.execute_command("REPLICAOF", "NO", "ONE")
    await sender.available()
    await sender.publish(tap(2))
    assert len([each for each in redis_client.client_list() if each["id"] not in before]) == 1
    assert list(by_entry(redis_client).values()) == [0, 2]
    assert redis_client.keys() == ["zzol:{room:0}"]


async def test_a_forbidden_key_does_not_stop_other_streams(publisher, redis_server, redis_client):
    redis_client.acl_setuser(
        "player", enabled=True, passwords=["+p"], keys=["zzol:{room:*"], commands=["+@all"], reset=True
    )
    sender = publisher(Stream(name="other"), url=redis_server.url.replace("redis://", "redis://player:p@"))
    with pytest.raises(BrokerUnavailableError, match="NOPERM"):
        await sender.publish(tap(1, channel="other"))
    assert not sender.facts.of(DirectCircuitChanged)


@pytest.mark.parametrize("seed", range(8))
async def test_a_cut_in_the_middle_of_the_replies(seed, publisher, redis_proxy, proxied_url, redis_client, monkeypatch):
    """Calls whose reply arrived get their entry id. The others are uncertain. Queued events go over a new connection,
    in order, and nothing is sent twice."""
    chance = random.Random(seed)
    count, queued = 60, seed % 2
    if queued:
        monkeypatch.setattr("zzol_relay.direct.redis.pipeline._MAX_PIPELINES", 1)
    sender = publisher(url=proxied_url)
    await sender.publish(tap(0))
    redis_proxy.cut_after(server_bytes=chance.randrange(1, 20 * 40))
    first = [asyncio.create_task(sender.publish(tap(n))) for n in range(1, 40)]
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    behind = [asyncio.create_task(sender.publish(tap(n))) for n in range(40, count)]
    answers = await asyncio.wait_for(asyncio.gather(*first, *behind, return_exceptions=True), MAX_WAIT)
    assert redis_proxy.cuts == 1
    found = by_entry(redis_client)
    # The second pipeline may be lost with the connection if it is under way.
    written = range(count if queued else max(40, len(found)))
    assert list(found.values()) == list(written), "each once, in the order of the calls"
    kinds = [type(answer) for answer in answers]
    assert PublishUncertainError in kinds
    assert sum(fact.count for fact in sender.facts.of(DirectFailed)) == kinds.count(PublishUncertainError)
    assert set(kinds) == {str, PublishUncertainError}
    for n, answer in enumerate(answers, 1):
        if isinstance(answer, str):
            assert found[answer] == n


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(6))
async def test_after_cancellations_every_call_gets_its_own_answer(seed, publisher, proxied_url, redis_client):
    """Calls and the sending task are cancelled at random moments. No call hangs."""
    chance = random.Random(seed)
    sender = publisher(Stream(name="room", shards=2), url=proxied_url)
    calls: dict[int, asyncio.Task[str]] = {}
    for n in range(300):
        once = chance.random() < 0.3
        event = tap(n, f"r{n % 5}", event_id=uuid.uuid4() if once else None)
        calls[n] = asyncio.create_task(sender.publish(event, once=once))
        for _ in range(chance.randrange(4)):
            await asyncio.sleep(chance.choice((0, 0, 0.0005)))
        if chance.random() < 0.3:
            calls[chance.randrange(n + 1)].cancel()
        if chance.random() < 0.03:
            cancel_sending()
    _, hanging = await asyncio.wait(calls.values(), timeout=MAX_WAIT)
    assert not hanging
    answers: dict[int, Any] = {
        n: None if call.cancelled() else call.exception() or call.result() for n, call in calls.items()
    }
    await sender.available()
    answers[1000] = await sender.publish(tap(1000, "r0"))
    await sender.close()
    assert asyncio.all_tasks() == {asyncio.current_task()}
    found = entries(redis_client, shards=2)
    by_number = {entry.data["n"]: entry.entry_id for entry in found}
    assert len(by_number) == len(found), "nothing was sent twice"
    certain = {n: answer for n, answer in answers.items() if isinstance(answer, str)}
    assert certain == {n: by_number[n] for n in certain}
    for n, answer in answers.items():
        if type(answer) is BrokerUnavailableError:
            assert n not in by_number
    assert {type(answer) for answer in answers.values()} >= {str, type(None)}


@pytest.mark.parametrize("step", ["before its first", "at its wait"])
async def test_if_the_sending_task_is_cancelled_waiting_calls_fail(step, publisher):
    sender = publisher()
    if step == "at its wait":
        await sender.publish(tap(0))
        await asyncio.sleep(0)
    waiting = asyncio.create_task(sender.publish(tap(1)))
    await asyncio.sleep(0)
    cancel_sending()
    (answer,) = await asyncio.wait_for(asyncio.gather(waiting, return_exceptions=True), MAX_WAIT)
    assert type(answer) is BrokerUnavailableError
    await sender.publish(tap(2))


@pytest.mark.extended
async def test_a_stall_delays_no_call_beyond_the_timeout(publisher, redis_proxy, proxied_url, redis_client):
    """The event that was sent is uncertain. The queued ones were not sent."""
    sender = publisher(url=proxied_url, redis_timeout=SHORT)
    await sender.publish(tap(0))
    redis_proxy.stall()
    with within(SHORT + 0.4):
        first = asyncio.create_task(sender.publish(tap(1)))
        await asyncio.sleep(0.1)
        behind = [asyncio.create_task(sender.publish(tap(n))) for n in (2, 3)]
        answers = await asyncio.gather(first, *behind, return_exceptions=True)
    assert [type(a) for a in answers] == [PublishUncertainError, BrokerUnavailableError, BrokerUnavailableError]
    redis_proxy.heal()
    await sender.available()
    await sender.publish(tap(4))
    assert [n for n in by_entry(redis_client).values() if n != 1] == [0, 4]


@pytest.mark.extended
async def test_closing_answers_every_call_even_if_it_is_cancelled(publisher, redis_server):
    sender = publisher()
    await sender.publish(tap(0))
    redis_server.pause()
    waiting = [asyncio.create_task(sender.publish(tap(n))) for n in (1, 2)]
    await asyncio.sleep(0.05)
    waiting.append(asyncio.create_task(sender.publish(tap(3))))
    await asyncio.sleep(0)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(sender.close(), 0.2)
    answers = await asyncio.wait_for(asyncio.gather(*waiting, return_exceptions=True), MAX_WAIT)
    kinds = [PublishUncertainError, PublishUncertainError, BrokerUnavailableError]
    assert [type(answer) for answer in answers] == kinds
    await asyncio.sleep(0)
    assert len(asyncio.all_tasks()) == 1


@pytest.mark.parametrize("limit", [{"direct_queue": 3}, {"direct_queue_bytes": 3500, "max_payload_bytes": 2000}])
async def test_refused_events_give_their_room_in_the_queue_back(limit, publisher, redis_server, redis_client):
    def fill_queue():
        calls = [sender.publish(tap(data="x" * 1000)) for _ in range(4)]
        return asyncio.gather(*calls, return_exceptions=True)

    redis_client.acl_setuser("player", enabled=False, passwords=["+p"], keys=["*"], commands=["+@all"], reset=True)
    sender = publisher(url=redis_server.url.replace("redis://", "redis://player:p@"), **limit)
    *queued, extra = await fill_queue()
    assert all("cannot be reached" in str(each) for each in queued)
    assert "3 events wait" in str(extra)
    redis_client.execute_command("ACL", "SETUSER", "player", "on")
    await sender.available()
    *queued, extra = await fill_queue()
    assert queued == [entry.entry_id for entry in entries(redis_client)]
    assert "3 events wait" in str(extra)
