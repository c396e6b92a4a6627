"""Direct events on a real Redis: what ``publish`` and ``publish_sync`` promise, the pipelines, and many threads."""

import asyncio
import contextlib
import threading
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.direct import AsyncPublisher, SyncPublisher, tap
from tests.support.redis_kinds import ON_VALKEY_TOO
from tests.support.streams import entries, entries_in_order
from tests.support.timeouts import SHORT
from tests.support.timing import within
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import (
    BrokerError,
    BrokerUnavailableError,
    InvalidEventError,
    PayloadTooLargeError,
    PublishUncertainError,
    Stream,
    UnknownStreamError,
)
from zzol_relay.base.redis.connections.sync_client import MAX_CONNECTIONS, exchange
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.direct.redis import publisher as direct_publisher
from zzol_relay.embedded import RedisServer, free_port
from zzol_relay.telemetry import DirectCircuitChanged, DirectFailed, DirectPublished


def numbers(client: Any) -> list[int]:
    return [entry.data["n"] for entry in entries(client)]


class FromThreads:
    """A ``SyncPublisher`` that can be tested like an ``AsyncPublisher``."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._publisher = SyncPublisher(*arguments, **options)
        self.facts = self._publisher.facts

    async def publish(self, *arguments: Any, **options: Any) -> str:
        return await asyncio.to_thread(self._publisher.publish, *arguments, **options)

    async def available(self) -> None:
        """It has no circuit breaker."""

    async def close(self) -> None:
        await asyncio.to_thread(self._publisher.close)


@pytest.fixture(params=[AsyncPublisher, FromThreads], ids=["publish", "publish_sync"])
async def either(request: pytest.FixtureRequest, redis_server: RedisServer) -> AsyncIterator[Callable[..., Any]]:
    """Like ``publisher``, for the promises that ``publish`` and ``publish_sync`` have in common."""
    made: list[Any] = []

    def make(*streams: Stream, url: str = redis_server.url, **options: Any) -> Any:
        made.append(request.param(url, *streams, **options))
        return made[-1]

    yield make
    for each in made:
        await each.close()


async def test_invalid_events_are_refused_before_anything_is_sent(either):
    """There is no Redis here, so the error shows that nothing tried to connect."""
    sender = either(url=f"redis://127.0.0.1:{free_port()}/0", max_payload_bytes=100)
    for error, event, once in (
        (InvalidEventError, tap(type=""), False),
        (InvalidEventError, tap(data=float("nan")), False),
        (PayloadTooLargeError, tap(data="x" * 101), False),
        (UnknownStreamError, tap(channel="nowhere"), False),
        (InvalidEventError, tap(), True),
        # Fields are checked first, then the stream, then the data.
        (InvalidEventError, tap(type="", channel="nowhere"), False),
        (UnknownStreamError, tap(channel="nowhere", data="x" * 101), False),
    ):
        with pytest.raises(error):
            await sender.publish(event, once=once)
    with pytest.raises(BrokerUnavailableError, match="nothing was written"):
        await sender.publish(tap())


@pytest.mark.extended
@pytest.mark.parametrize("rights", ["+xadd", "+@read +@write +eval", "+xadd +xtrim +eval +time", "+xadd +eval +time"])
async def test_a_user_with_few_rights_trims_too(rights, either, redis_server, redis_client):
    for n in range(300):
        redis_client.xadd("zzol:{room:0}", {"f": "v"}, id=f"{1000 + n}-0")
    redis_client.execute_command("ACL", "SETUSER", "player", "reset", "on", ">p", "~zzol:*", *rights.split())
    sender = either(Stream(name="room"), url=redis_server.url.replace("redis://", "redis://player:p@"))
    for n in range(3):
        await sender.publish(tap(n))
    assert redis_client.xlen("zzol:{room:0}") == 3


@ON_VALKEY_TOO
async def test_the_stream_is_trimmed_by_redis_clock(either, redis_client):
    for n in range(300):
        redis_client.xadd("zzol:{room:0}", {"f": "v"}, id=f"{1000 + n}-0")
    for retention, expected in ((0, range(303, 304)), (600, range(6, 206))):
        sender = either(Stream(name="room", retention=retention))
        for n in range(3):
            await sender.publish(tap(n))
        assert redis_client.xlen("zzol:{room:0}") in expected


async def test_once_trims_behind_a_group_and_still_recognizes_duplicates(either, redis_client):
    for n in range(1, 301):
        redis_client.xadd("zzol:{room:0}", {"f": "v"}, id=f"{n}-0")
    redis_client.xgroup_create("zzol:{room:0}", "mail", "150-0")
    sender = either(Stream(name="room"))
    event = tap(event_id=uuid.uuid4())
    assert await sender.publish(event, once=True) == await sender.publish(event, once=True)
    assert redis_client.xlen("zzol:{room:0}") == 201


@ON_VALKEY_TOO
@pytest.mark.parametrize("command", ["get", "set", "xadd"])
async def test_once_writes_nothing_if_a_command_in_its_script_is_denied(command, either, redis_server, redis_client):
    redis_client.execute_command("ACL", "SETUSER", "player", "reset", "on", ">p", "~zzol:*", "+@all", f"-{command}")
    sender = either(Stream(name="room"), url=redis_server.url.replace("redis://", "redis://player:p@"))
    event = tap(1, event_id=uuid.uuid4())
    with pytest.raises(BrokerUnavailableError, match="nothing was written: NOPERM"):
        await sender.publish(event, once=True)
    assert numbers(redis_client) == []
    # The denial may concern only once=True, so it doesn't open the circuit breaker.
    redis_client.execute_command("ACL", "SETUSER", "player", f"+{command}")
    await sender.publish(event, once=True)
    assert numbers(redis_client) == [1]


async def test_once_works_for_a_user_who_may_not_trim(either, redis_server, redis_client):
    redis_client.execute_command("ACL", "SETUSER", "player", "reset", "on", ">p", "~zzol:*", "+@all", "-xtrim")
    sender = either(Stream(name="room"), url=redis_server.url.replace("redis://", "redis://player:p@"))
    for n in range(3):
        await sender.publish(tap(n, event_id=uuid.uuid4()), once=True)
    assert numbers(redis_client) == [0, 1, 2]


@pytest.mark.extended
@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("outage", ["nobody listens", "nobody answers"])
async def test_an_unreachable_redis_fails_calls_within_the_timeout(outage, once, either, redis_server):
    """Also those that wait for an earlier one."""
    url = f"redis://:secret@127.0.0.1:{free_port()}/0"
    if outage == "nobody answers":
        redis_server.pause()
        # With a password, it waits for a reply before it sends anything.
        url = redis_server.url.replace("redis://", "redis://:secret@")
    sender = either(url=url, redis_timeout=0.4)
    with within(0.9):
        first = asyncio.create_task(sender.publish(tap(1, event_id=uuid.uuid4()), once=once))
        await asyncio.sleep(0.1)
        second = sender.publish(tap(2, event_id=uuid.uuid4()), once=once)
        answers = await asyncio.gather(first, second, return_exceptions=True)
    assert [type(answer) for answer in answers] == [BrokerUnavailableError] * 2
    assert "secret" not in str(answers)
    assert sum(fact.count for fact in sender.facts.of(DirectFailed)) == 2


@pytest.mark.extended
@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize("loss", ["cut", "silence"])
async def test_a_lost_reply_is_uncertain_and_nothing_is_sent_twice(
    loss, once, either, redis_proxy, proxied_url, redis_client
):
    """With ``once``, you can repeat the call. It returns the first entry."""
    sender = either(url=proxied_url, redis_timeout=10 if loss == "cut" else 0.4)
    await sender.publish(tap(0, event_id=uuid.uuid4()), once=once)
    event = tap(1, event_id=uuid.uuid4())
    redis_proxy.drop_replies(close=loss == "cut")
    with pytest.raises(PublishUncertainError):
        await sender.publish(event, once=once)
    assert sender.facts.of(DirectFailed) == [DirectFailed("uncertain", 1)]
    redis_proxy.heal()
    await sender.available()
    if once:
        told = [await sender.publish(event, once=True) for _ in range(2)]
        assert told == [entries(redis_client)[1].entry_id] * 2
    await sender.publish(tap(2))
    assert numbers(redis_client) == [0, 1, 2]


@ON_VALKEY_TOO
@pytest.mark.parametrize("once", [False, True])
async def test_an_error_of_one_event_differs_from_an_outage(once, either, redis_client):
    sender = either(Stream(name="room"), Stream(name="broken"))
    redis_client.set("zzol:{broken:0}", "no stream")

    async def publish(number: int, **changes: Any) -> Any:
        return await sender.publish(tap(number, event_id=uuid.uuid4(), **changes), once=once)

    calls = [publish(1), publish(2, channel="broken"), publish(3)]
    answers = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(answer) for answer in answers] == [str, BrokerError, str]
    assert "WRONGTYPE" in str(answers[1])
    redis_client.config_set("maxmemory", "1")
    with pytest.raises(BrokerUnavailableError, match="OOM"):
        await publish(4)
    redis_client.config_set("maxmemory", "0")
    await sender.available()
    await publish(5)
    assert sorted(numbers(redis_client)) == [1, 3, 5]
    assert [fact.reason for fact in sender.facts.of(DirectFailed)] == ["refused", "unavailable"]


@pytest.mark.extended
@ON_VALKEY_TOO
async def test_the_publisher_reconnects_after_a_restart_of_redis(either, own_redis, own_client):
    """It notices that Redis has closed the connection before it sends anything."""
    sender = either(url=own_redis.url)
    for n in range(3):
        await sender.publish(tap(n, event_id=uuid.uuid4()), once=n == 2)
        await asyncio.to_thread(own_redis.restart)
    assert numbers(own_client) == [0, 1, 2]


@ON_VALKEY_TOO
async def test_concurrent_calls_share_a_pipeline_and_keep_their_order(publisher, redis_client):
    """Each call also gets the id of its own entry."""
    sender = publisher(Stream(name="room", shards=3))
    ids = await asyncio.gather(*(sender.publish(tap(n, f"room{n % 7}")) for n in range(500)))
    found = entries(redis_client, "room", 3)
    assert len(found) == 500
    by_number = {entry.data["n"]: entry for entry in found}
    assert [by_number[n].entry_id for n in range(500)] == ids
    for key in stream_keys("zzol", "room", 3):
        of_shard = [int(fields["data"][5:-1]) for _, fields in redis_client.xrange(key)]
        assert of_shard == sorted(of_shard)
    assert [fact.count for fact in sender.facts.of(DirectPublished)] == [500]


async def test_entries_look_like_those_of_the_outbox(publisher, redis_client):
    sender = publisher(source="here")
    await sender.publish(tap(1, sequence=7))
    completed = sender.publish_soon(tap(2, correlation_id="c"))
    await sender.publish(tap(3, None))
    given, plain, loose = (fields for _, fields in redis_client.xrange("zzol:{room:0}"))
    assert given["sequence"] == "00000000000000000007"
    assert "sequence" not in plain
    assert (plain["subject"], plain["source"], plain["correlationid"]) == ("room:A", "here", "c")
    assert (plain["id"], plain["specversion"]) == (str(completed.event_id), "1.0")
    assert loose["subject"] == "room"


async def test_close_sends_the_queue_except_cancelled_calls_and_answers_every_caller(publisher, redis_client):
    sender = publisher()
    first, *waiting = [asyncio.create_task(sender.publish(tap(n))) for n in range(4)]
    await asyncio.sleep(0)
    first.cancel()
    await sender.close()
    assert all(isinstance(answer, str) for answer in await asyncio.gather(*waiting))
    assert numbers(redis_client) == [1, 2, 3]
    with pytest.raises(BrokerUnavailableError, match="closed"):
        await sender.publish(tap(9))


async def test_the_queue_is_limited_in_events_and_bytes(publisher):
    nowhere = f"redis://127.0.0.1:{free_port()}/0"
    sender = publisher(url=nowhere, direct_queue=3)
    for n in range(3):
        sender.publish_soon(tap(n))
    with pytest.raises(InvalidEventError):
        sender.publish_soon(tap(type="no spaces"))
    with pytest.raises(BrokerUnavailableError, match="3 events wait"):
        sender.publish_soon(tap(3))
    with pytest.raises(BrokerUnavailableError, match="3 events wait"):
        await sender.publish(tap(3))
    await sender.close()
    # Failures are counted, even if no call waits for them.
    assert sender.dropped == 3
    assert sender.facts.of(DirectFailed) == [
        DirectFailed("full", 1), DirectFailed("full", 1), DirectFailed("unavailable", 3, 3)
    ]  # fmt: skip

    large = publisher(url=nowhere, direct_queue_bytes=1000)
    large.publish_soon(tap(0, data="x" * 600))
    with pytest.raises(BrokerUnavailableError, match="1 events wait"):
        large.publish_soon(tap(1, data="x" * 600))


@ON_VALKEY_TOO
async def test_once_adds_an_event_id_only_once(publisher, redis_client):
    """A repeated call returns the id of the first entry. Calls with and without ``once`` keep their order."""
    sender = publisher()
    ids = {n: uuid.uuid4() for n in range(0, 40, 2)}
    answers = await asyncio.gather(*(sender.publish(tap(n, event_id=ids.get(n)), once=n in ids) for n in range(40)))
    # This also works if Redis has forgotten the script.
    redis_client.script_flush()
    again = [await sender.publish(tap(n, event_id=ids[n]), once=True) for n in ids]
    assert again == [answers[n] for n in ids]
    sender.publish_soon(tap(40, event_id=uuid.uuid4()), once=True)
    await sender.close()
    assert sender.facts.of(DirectPublished)[:2] == [DirectPublished(40), DirectPublished(0, 1)]
    assert numbers(redis_client) == list(range(41))


async def test_once_does_not_change_the_order_of_the_outbox(publisher, redis_client):
    """It needs no epoch and does not store a last sequence, even if the event has a sequence. Redis remembers the id
    of the event for the deduplication window."""
    sender = publisher(dedup_window=500.0)
    event = tap(1, sequence=9, event_id=uuid.uuid4())
    first = await sender.publish(event, once=True)
    seen = f"zzol:{{room:0}}:seen:{event.event_id}"
    assert set(redis_client.scan_iter()) == {"zzol:{room:0}", seen}
    assert 490_000 < redis_client.pttl(seen) <= 500_000
    redis_client.delete(seen)
    redis_client.hset("zzol:{room:0}:shard", "epoch", "another")
    assert await sender.publish(event, once=True) != first


def test_the_async_publisher_works_from_one_event_loop_after_another(redis_server, redis_client):
    """When a loop ends, its connection and task end, but the publisher goes on."""
    sender = AsyncPublisher(redis_server.url)
    for n in range(3):
        asyncio.run(sender.publish(tap(n)))
    asyncio.run(sender.close())
    assert numbers(redis_client) == [0, 1, 2]


@pytest.mark.extended
async def test_scripts_flushed_all_the_time_do_not_open_the_circuit_breaker(publisher, redis_client):
    sender = publisher(redis_timeout=10)
    ended = threading.Event()

    def flush() -> None:
        while not ended.is_set():
            redis_client.script_flush("SYNC")

    flushing = asyncio.create_task(asyncio.to_thread(flush))
    try:
        for _ in range(20):
            calls = (sender.publish(tap(n, event_id=uuid.uuid4()), once=True) for n in range(100))
            await asyncio.gather(*calls, return_exceptions=True)
    finally:
        ended.set()
        await flushing
    assert sender.facts.of(DirectCircuitChanged) == []
    assert entries(redis_client)


@pytest.fixture
def sync_publisher(redis_server: RedisServer) -> Iterator[Callable[..., SyncPublisher]]:
    with contextlib.ExitStack() as closing:

        def make(*streams: Stream, url: str = redis_server.url, **options: Any) -> SyncPublisher:
            return closing.enter_context(contextlib.closing(SyncPublisher(url, *streams, **options)))

        yield make


def test_once_works_if_the_first_request_never_arrived(sync_publisher, redis_proxy, proxied_url, redis_client):
    """The scripts are flushed as well, so the second request must bring the script along."""
    sender = sync_publisher(url=proxied_url, redis_timeout=10)
    sender.publish(tap(0, event_id=uuid.uuid4()), once=True)
    event = tap(1, event_id=uuid.uuid4())
    redis_proxy.cut_after(client_bytes=20)
    with pytest.raises(PublishUncertainError):
        sender.publish(event, once=True)
    assert len(entries(redis_client)) == 1
    redis_client.script_flush("SYNC")
    assert sender.publish(event, once=True) == entries(redis_client)[1].entry_id


@pytest.mark.extended
def test_many_threads_share_a_few_connections(sync_publisher, redis_client):
    sender = sync_publisher(Stream(name="room", shards=2), redis_timeout=20.0)
    before = len(redis_client.client_list())

    def publish(room: str) -> list[str]:
        return [sender.publish(tap(n, room, event_id=uuid.uuid4()), once=n % 2 == 0) for n in range(40)]

    with ThreadPoolExecutor(24) as pool:
        told = dict(zip(map(str, range(24)), pool.map(publish, map(str, range(24))), strict=True))
    found = entries_in_order(redis_client, shards=2)
    for room, ids in told.items():
        mine = [entry for entry in found if entry.subject == f"room:{room}"]
        assert [entry.entry_id for entry in mine] == ids
        assert [entry.data["n"] for entry in mine] == list(range(40))
    assert sender.facts.of(DirectPublished) == [DirectPublished(1)] * 24 * 40
    assert len(redis_client.client_list()) - before <= MAX_CONNECTIONS


@pytest.mark.extended
def test_too_many_threads_are_refused_within_the_timeout(
    sync_publisher, redis_proxy, proxied_url, redis_client, monkeypatch
):
    monkeypatch.setattr(direct_publisher, "MAX_CONNECTIONS", 2)
    sender = sync_publisher(url=proxied_url, redis_timeout=SHORT)
    held = threading.Barrier(3, timeout=MAX_WAIT)

    def held_exchange(*arguments: Any) -> list[Any]:
        held.wait()
        held.wait()
        return exchange(*arguments)

    monkeypatch.setattr(direct_publisher, "exchange", held_exchange)
    with ThreadPoolExecutor(4) as pool:
        under_way = [pool.submit(sender.publish, tap(n)) for n in range(2)]
        held.wait()
        with within(SHORT + 1, at_least=SHORT - 0.1), pytest.raises(BrokerUnavailableError, match="too many"):
            sender.publish(tap(9))
        held.wait()
        assert all(call.result(MAX_WAIT) for call in under_way)
    assert redis_proxy.open <= 2
    assert sender.facts.of(DirectFailed) == [DirectFailed("full", 1)]
    assert sorted(numbers(redis_client)) == [0, 1]


@pytest.mark.extended
def test_stop_finishes_running_calls_and_refuses_later_ones(
    sqlite_engine, make_relay, redis_proxy, proxied_url, redis_client
):
    slow = make_relay(sqlite_engine, worker=False, redis_url=proxied_url)
    slow.publish_sync(tap(0))
    redis_proxy.delay(0.3)
    with ThreadPoolExecutor(1) as pool:
        under_way = pool.submit(slow.publish_sync, tap(1))
        wait_until(lambda: len(entries(redis_client)) == 2)
        slow.stop()
        assert under_way.result(MAX_WAIT) == entries(redis_client)[1].entry_id
    with pytest.raises(BrokerUnavailableError, match="closed"):
        slow.publish_sync(tap(2))
    assert len(entries(redis_client)) == 2
