"""``relay.request()``: an answer from any process, or an error in time."""

import asyncio
import dataclasses
import uuid
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import redis
from sqlalchemy import Engine

from tests.support.direct import has_closed
from tests.support.streams import entries
from tests.support.timeouts import SHORT
from tests.support.timing import within
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import (
    BrokerUnavailableError,
    Entry,
    Event,
    InvalidEventError,
    Relay,
    RequestError,
    RequestTimeoutError,
    Stream,
    TooManyRequestsError,
    UnknownStreamError,
)
from zzol_relay.embedded import RedisServer
from zzol_relay.telemetry import DataLossDetected, DirectFailed, LateAnswer, RequestAnswered, RequestFailed

STREAMS = [Stream(name="room", shards=2), Stream(name="answers")]


def ask(number: int = 0, room: str = "A", **changes: Any) -> Event:
    return Event(f"room:{room}", "room.enter", {"n": number}, **changes)


@dataclasses.dataclass
class Answering:
    """Another relay, which answers every ``room.enter`` unless it is ``silent``."""

    relay: Relay
    stream: str = "room"
    silent: bool = False
    requests: list[Entry] = dataclasses.field(default_factory=list)
    heard: list[int] = dataclasses.field(default_factory=list)

    def __call__(self, stream: str, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.type == "room.enter":
                number = entry.json()["n"]
                self.requests.append(entry)
                self.heard.append(number)
                if not self.silent:
                    answer = entry.reply("room.entered", {"seat": number}, channel=f"{self.stream}:{entry.key}")
                    self.relay.publish_soon(answer, once=True)


@pytest.fixture
def relays(sqlite_engine: Engine, make_relay: Any) -> Callable[..., Any]:
    """``relays(**options)`` returns two relays, one to ask and one to answer. Neither is started."""
    return lambda **given: [make_relay(sqlite_engine, STREAMS, worker=False, start=False, **given) for _ in range(2)]


async def test_many_requests_get_their_own_answers(relays, redis_client):
    """The answers come in another order than the requests."""
    asking, answering = relays()
    listener = Answering(answering)
    async with asking, answering, answering.subscribe("room", listener):
        answers = await asyncio.gather(*(asking.request(ask(n, f"r{n % 7}"), timeout=MAX_WAIT) for n in range(200)))
        assert [answer.json()["seat"] for answer in answers] == list(range(200))
        assert {answer.type for answer in answers} == {"room.entered"}
        own = await asking.request(ask(7, event_id=uuid.UUID(int=7)))
        assert own.causation_id == own.correlation_id == str(uuid.UUID(int=7))
        assert own.channel == "room:A"
    assert len(listener.heard) == 201
    assert len(asking.facts.of(RequestAnswered)) == 201
    assert not asking.facts.of(RequestFailed)
    assert len(entries(redis_client, shards=2)) == 402


@pytest.mark.extended
async def test_if_several_processes_answer_there_is_one_answer(relays, redis_client):
    """The id of the answer follows from the id of the request, so all of them send the same event."""
    one, other = relays()
    async with one, other, one.subscribe("room", Answering(one)), other.subscribe("room", Answering(other)):
        await asyncio.gather(*(one.request(ask(n)) for n in range(20)))
    assert len(entries(redis_client, shards=2)) == 40


@pytest.mark.extended
async def test_the_answer_may_come_in_another_stream(relays):
    asking, answering = relays()
    async with asking, answering, answering.subscribe("room", Answering(answering, "answers")):
        answer = await asking.request(ask(1), reply_stream="answers")
        assert answer.json() == {"seat": 1}
        with pytest.raises(RequestTimeoutError):
            await asking.request(ask(2), timeout=0.3)
        with pytest.raises(RequestTimeoutError):
            await asking.request(ask(3), timeout=0.3, reply_stream="answers", types={"room.full"})
        await asking.request(ask(4), reply_stream="answers", types={"room.full", "room.entered"})
        with pytest.raises(UnknownStreamError):
            await asking.request(ask(5), reply_stream="nowhere")
    assert [fact.reason for fact in asking.facts.of(RequestFailed)] == ["timeout", "timeout", "refused"]


@pytest.mark.extended
async def test_without_an_answer_the_request_times_out(relays):
    """The error is a ``TimeoutError`` and says what happened to the request. A late answer is ignored."""
    asking, answering = relays()
    listener = Answering(answering, silent=True)
    requests = listener.requests
    async with asking, answering, answering.subscribe("room", listener):
        with within(SHORT + 0.7, at_least=SHORT - 0.01), pytest.raises(TimeoutError) as caught:
            await asking.request(ask(1), timeout=SHORT)
        await until(lambda: requests)
        error = caught.value
        assert isinstance(error, RequestTimeoutError)
        assert error.entry_id == requests[0].id
        assert error.event_id == requests[0].event_id
        assert "room.enter" in str(error)
        assert error.entry_id in str(error)
        cancelled = asyncio.create_task(asking.request(ask(2)))
        await until(lambda: len(requests) == 2)
        cancelled.cancel()
        await asyncio.gather(cancelled, return_exceptions=True)
        for request in requests[:2]:
            await answering.publish(request.reply("room.entered", {"seat": 0}))
        await asking.facts.until(LateAnswer, count=2)
        # If the same answer comes again, it does not count as a second late one.
        listener.silent = False
        await answering.publish(requests[0].reply("room.entered", event_id=uuid.uuid4()))
        await asking.request(ask(3))
        assert len(asking.facts.of(LateAnswer)) == 2
    assert [fact.reason for fact in asking.facts.of(RequestFailed)] == ["timeout", "cancelled"]


@pytest.mark.extended
async def test_the_number_of_waiting_requests_is_limited(relays):
    """Also the number of those that are remembered, to recognise late answers."""
    asking, _ = relays(request_limit=3)
    events = [ask(n, event_id=uuid.uuid4()) for n in range(4)]
    async with asking:
        waiting = [asyncio.create_task(asking.request(event, timeout=0.4)) for event in events[:3]]
        await asyncio.sleep(0)
        with pytest.raises(TooManyRequestsError, match="3 requests"):
            await asking.request(events[3])
        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert [type(result) for result in results] == [RequestTimeoutError] * 3
        # One more request may wait now.
        with pytest.raises(RequestTimeoutError):
            await asking.request(events[3], timeout=0.05)
        *_, last = [await asking.publish(event.reply("room.entered")) for event in events]
        await asking.facts.until(lambda fact: getattr(fact, "last_id", "") == last)
    assert len(asking.facts.of(LateAnswer)) == 3
    assert asking.facts.of(RequestFailed)[0].reason == "full"


@pytest.mark.extended
async def test_a_repeated_id_or_an_invalid_event_is_refused(relays):
    asking, _ = relays()
    async with asking:
        event = ask(event_id=uuid.uuid4())
        first = asyncio.create_task(asking.request(event, timeout=0.3))
        await asyncio.sleep(0)
        with pytest.raises(InvalidEventError, match="waits"):
            await asking.request(event)
        with pytest.raises(InvalidEventError):
            await asking.request(dataclasses.replace(ask(), type="no name"))
        await asyncio.gather(first, return_exceptions=True)


@pytest.mark.extended
async def test_stopping_the_relay_ends_waiting_requests(relays):
    asking, _ = relays()
    async with asking:
        waiting = [asyncio.create_task(asking.request(ask(n), timeout=30)) for n in range(3)]
        await asyncio.sleep(0.05)
        waiting.append(asyncio.create_task(asking.request(ask(9), timeout=30, reply_stream="answers")))
        await asyncio.sleep(0)
    results = await asyncio.wait_for(asyncio.gather(*waiting, return_exceptions=True), MAX_WAIT)
    assert [type(result) for result in results] == [RequestError] * 4
    with pytest.raises(RequestError):
        await asking.request(ask(1))
    assert len(asyncio.all_tasks()) == 1


@pytest.mark.extended
@pytest.mark.parametrize("data", ["kept", "lost"])
async def test_a_request_survives_a_restart_of_redis(data, relays):
    """It is sent when Redis is back. If Redis lost it, it is sent again under the same id."""
    with RedisServer(config={"appendonly": "yes" if data == "kept" else "no", "appendfsync": "always"}) as server:
        asking, answering = relays(redis_url=server.url, redis_timeout=SHORT)
        listener = Answering(answering, silent=True)
        async with asking, answering, answering.subscribe("room", listener):
            before = asyncio.create_task(asking.request(ask(1), timeout=2 * MAX_WAIT))
            await until(lambda: listener.heard)
            await asyncio.to_thread(server.kill)
            during = asyncio.create_task(asking.request(ask(2), timeout=2 * MAX_WAIT))
            await asking.facts.until(DirectFailed)
            listener.silent = data == "kept"
            await asyncio.to_thread(server.start)
            if data == "kept":
                await asking.facts.until(has_closed)
                await until(lambda: len(listener.heard) == 2)
                with redis.Redis.from_url(server.url, decode_responses=True) as client:
                    for found in entries(client, shards=2):
                        request = Event("room", "t", event_id=uuid.UUID(found.event_id))
                        await answering.publish(request.reply("room.entered", {"seat": found.data["n"]}))
            answers = await asyncio.wait_for(asyncio.gather(before, during), MAX_WAIT)
            assert [answer.json()["seat"] for answer in answers] == [1, 2]
            assert listener.heard[0] == 1
            if data == "kept":
                assert listener.heard == [1, 2], "neither was sent twice"
            else:
                assert asking.facts.of(DataLossDetected)
                assert len({entry.event_id for entry in listener.requests}) == 2


@pytest.mark.extended
async def test_a_request_whose_reply_was_lost_is_sent_again(relays, redis_proxy, proxied_url):
    """The request reached Redis, so it is not added twice."""
    asking, answering = relays(redis_url=proxied_url, redis_timeout=SHORT)
    listener = Answering(answering)
    async with asking, answering, answering.subscribe("room", listener):
        await asking.request(ask(1))
        redis_proxy.drop_replies()
        answer = await asking.request(ask(2), timeout=MAX_WAIT)
        assert answer.json() == {"seat": 2}
        assert listener.heard == [1, 2]


@pytest.mark.extended
async def test_without_redis_the_error_says_that_nothing_was_acknowledged(relays, own_redis):
    asking, _ = relays(redis_url=own_redis.url)
    async with asking:
        await asyncio.to_thread(own_redis.kill)
        with pytest.raises(RequestTimeoutError, match="did not acknowledge") as caught:
            await asking.request(ask(1), timeout=SHORT)
        assert caught.value.entry_id is None
        assert isinstance(caught.value.__cause__, BrokerUnavailableError)


def test_an_entry_without_an_event_id_cannot_be_answered():
    with pytest.raises(InvalidEventError, match="event_id"):
        ask().reply("room.entered")
    with pytest.raises(InvalidEventError, match="event_id"):
        Entry("1-0", (b"data", b"1")).reply("room.entered")
    event = ask(event_id=uuid.uuid4(), correlation_id="c")
    answer = event.reply("room.entered", {"seat": 1}, channel="room:B")
    assert (answer.causation_id, answer.correlation_id, answer.key) == (str(event.event_id), "c", "B")
    assert answer.event_id == event.reply("room.entered").event_id != event.reply("room.full").event_id


async def test_a_bare_types_string_is_one_type_and_an_empty_one_accepts_any(relays):
    asking, answering = relays()
    async with asking, answering, answering.subscribe("room", Answering(answering)):
        for types in ("room.entered", ""):
            answer = await asking.request(ask(1), types=types)
            assert answer.type == "room.entered"
