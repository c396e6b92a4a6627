"""Events with a stream and an aggregate, tails, and the old arguments of the calls that take events."""

import asyncio
import dataclasses
import inspect
import pickle
import uuid
from datetime import UTC, datetime

import pytest
from sqlalchemy.orm import Session

import zzol_relay
from zzol_relay import Entry, Event, InboundEvent, InvalidEventError, Relay, SequenceError, Stream
from zzol_relay.base import telemetry
from zzol_relay.base.early.lazy_adapters import add_arguments
from zzol_relay.testing import recorded_events, stream_entries

pytestmark = [pytest.mark.upgrades, pytest.mark.filterwarnings("ignore:.* is deprecated:DeprecationWarning")]


def old_event(kind="room", id="A", stream="room", **more):
    return Event(type="t", stream=stream, aggregate_type=kind, aggregate_id=id, **more)


@pytest.fixture
def relay(sqlite_engine, make_relay):
    return make_relay(sqlite_engine, [Stream(name="room"), Stream(name="log")], start=False)


@pytest.mark.parametrize(
    ("kind", "id", "channel"),
    [(None, None, "room"), ("room", "A", "room:A"), ("player", "A", "room:player/A"), ("room", "a:b", "room:a:b")],
)
def test_an_old_event_is_an_event_of_today(kind, id, channel):
    event = old_event(kind, id, data=1, schema_version=2)
    assert event == Event(channel, "t", 1, schema_version=2) == pickle.loads(pickle.dumps(event))
    assert (event.stream, event.aggregate_type, event.aggregate_id) == ("room", kind, id)
    assert event.aggregate == (kind and f"{kind}:{id}")
    inbound = InboundEvent(type="t", stream="room", aggregate_type=kind, aggregate_id=id, entry_id="1-0", gap=True)
    assert inbound == InboundEvent(channel, "t", entry_id="1-0", gap=True)
    now, event_id = datetime.now(UTC), uuid.uuid4()
    assert inbound.completed(event_id, now) == Event(channel, "t", event_id=event_id, occurred_at=now)


def test_a_copy_or_a_reply_changes_only_the_given_part_of_the_channel():
    event = old_event("player", event_id=uuid.uuid4())
    assert dataclasses.replace(event, aggregate_id="B").channel == "room:player/B"
    assert dataclasses.replace(event, aggregate_type=None, aggregate_id=None).channel == "room"
    assert event.reply("done", stream="player").channel == "player:A"


def test_an_entry_is_answered_in_the_given_stream():
    cause = uuid.uuid4()
    entry = Entry("1-0", [b"id", str(cause).encode(), b"subject", b"room:A"])
    expected = entry.reply("done", 1, channel="log:room/A")
    assert entry.reply("log", "done", 1) == entry.reply("log", "done", data=1) == expected
    assert entry.reply(stream="log", type="done", data=1) == expected
    # Two arguments are type and data.
    assert (entry.reply("log", "done").type, entry.reply("log", "done").data) == ("log", "done")
    foreign = Entry("1-0", [b"subject", b"player/a:b", b"partitionkey", b"a:b"])
    assert [(each.aggregate_type, each.aggregate_id) for each in (entry, foreign)] == [("room", "A"), ("player", "a:b")]


@pytest.mark.parametrize(
    ("address", "field"),
    [
        ({"stream": "room:A", "kind": None, "id": None}, "stream"),
        ({"id": None}, "aggregate_id"),
        ({"kind": None}, "aggregate_id"),
        ({"kind": "a/b"}, "aggregate_type"),
        ({"kind": "player", "id": " A"}, "aggregate_id"),
        ({"id": 5}, "aggregate_id"),
        ({"kind": "player", "id": "x" * 129}, "aggregate_id"),
    ],
)
def test_an_invalid_address_is_refused_when_the_event_is_sent(address, field, relay, sqlite_engine):
    event = old_event(**address)
    with Session(sqlite_engine) as session:
        for send in (relay.publish_sync, lambda event: relay.record(session, event)):
            with pytest.raises(InvalidEventError) as refusal:
                send(event)
            assert refusal.value.field == field


async def test_events_by_keyword_reach_a_tail(relay, sqlite_engine):
    heard = asyncio.Queue()

    def record():
        with Session(sqlite_engine) as session, session.begin():
            return relay.record(target=session, event=old_event("player", data=1))

    async with relay, relay.tail("room", lambda stream, entries: list(map(heard.put_nowait, entries))) as tail:
        assert isinstance(tail, zzol_relay.Tail)
        assert (await asyncio.to_thread(record)).sequence == 1
        relay.publish_soon(event=old_event(data=2))
        twice = old_event(data=3, event_id=uuid.uuid4())
        assert await relay.publish(event=twice, once=True) == relay.publish_sync(event=twice, once=True)
        entries = [await asyncio.wait_for(heard.get(), 10) for _ in range(3)]
        assert [type(state) for state in relay.tails()] == [zzol_relay.TailState]
    assert [(each.aggregate_type, each.json()) for each in entries] == [("player", 1), ("room", 2), ("room", 3)]
    assert len(stream_entries(relay, "room")) == 3


def test_two_types_with_one_id_have_their_own_sequences(relay, sqlite_engine):
    with recorded_events(relay) as events, Session(sqlite_engine) as session:
        relay.record_all(session, [old_event(), old_event("player"), old_event(), old_event(stream="log")])
        with pytest.raises(SequenceError) as refusal:
            relay.record(session, old_event("player", sequence=1))
    assert refusal.value.aggregate == SequenceError(aggregate="player:A", sequence=1, last=1).aggregate == "player:A"
    assert [event.sequence for event in events.matching(aggregate_id="A")] == [1, 1, 2, 1]
    assert events.one(stream="room", aggregate_type="room", sequence=1) == events[0]
    events.none(lambda event: event.sequence > 1, stream="log")
    with pytest.raises(TypeError, match="'typ' is not a field"):
        events.matching(stream="nowhere", typ="t")


def test_telemetry_events_have_their_old_names(relay):
    from zzol_relay.core.facts import DirectPublished
    from zzol_relay.core.facts_realtime import TailRead
    from zzol_relay.core.observer import Fact, Failed

    relay.publish_sync("room", "t")
    (fact,) = relay.facts.of(DirectPublished)
    assert isinstance(fact, Fact)
    assert (Failed, TailRead) == (telemetry.PublishFailed, telemetry.SubscriptionRead)
    assert isinstance(telemetry.LoopSucceeded("poller", 0.1), telemetry.LoopBeat)


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (old_event, 'Give it a channel: Event\\("room:ABCD"'),
        (lambda: dataclasses.replace(Event("a:b", "t"), aggregate_id="c"), "Give it a channel"),
        (lambda: Event("a:b", "t").aggregate_id, "Event.aggregate_id is deprecated. Use channel"),
        (lambda: zzol_relay.Tail, "zzol_relay.Tail is deprecated. Use Subscription"),
        (lambda: zzol_relay.DeadLetterFilter(stream="room"), "Use channel="),
    ],
)
def test_the_warning_names_the_new_spelling_and_points_to_the_caller(use, message):
    with pytest.warns(DeprecationWarning, match=message) as warnings:
        use()
    assert [each.filename for each in warnings] == [__file__]


def test_mistakes_still_raise(relay):
    for owner in (zzol_relay, telemetry, zzol_relay.core.observer, relay, old_event(), relay.dead_letters):
        with pytest.raises(AttributeError, match="tial"):
            _ = owner.tial
    for mistake, message in [
        (lambda: Event("room"), "missing 1 required positional argument: 'type'"),
        (lambda: Event(type="t", aggregate_id="A"), "missing 1 required positional argument: 'channel'"),
        (lambda: Event("room", "t", straem="room"), "unexpected keyword argument 'straem'"),
        (lambda: old_event(sequnce=1), "unexpected keyword argument 'sequnce'"),
        (lambda: InboundEvent("room", "t"), "entry_id"),
        (lambda: relay.publish_sync(evnt=1), "publish_sync.. got an unexpected keyword argument 'evnt'"),
        (lambda: zzol_relay.DeadLetterFilter(straem="room"), "unexpected keyword argument 'straem'"),
    ]:
        with pytest.raises(TypeError, match=message):
            mistake()


def test_a_type_error_from_inside_a_call_does_not_repeat_the_call():
    calls = []

    class Sender:
        def publish(self, channel, *, once=False):
            calls.append(channel)
            raise TypeError("from inside")

    add_arguments(Sender, "publish", "events.publish")
    with pytest.raises(TypeError, match="from inside"):
        Sender().publish("room:A")
    assert calls == ["room:A"]


def test_tools_see_only_the_names_of_today():
    assert inspect.iscoroutinefunction(Relay.publish)
    assert list(inspect.signature(Relay.publish).parameters)[:2] == ["self", "channel"]
    assert list(inspect.signature(Event).parameters) == [field.name for field in dataclasses.fields(Event)]
    # Sphinx shows the members that have a docstring.
    assert Relay.tail.__doc__ is Event.aggregate_id.__doc__ is None
    assert not any(hasattr(cls, "__getattr__") for cls in (Relay, Event, Entry))


@pytest.mark.release
def test_a_program_of_today_loads_no_adapter(run_child, sqlite_engine, cli_env):
    program = """
        import os, sys, warnings
        warnings.simplefilter("error", DeprecationWarning)
        import zzol_relay.cli.program, zzol_relay.dashboard, zzol_relay.metrics, zzol_relay.testing
        from sqlalchemy import create_engine
        from zzol_relay import DeadLetterFilter, Relay, Stream
        from zzol_relay.hub import Limits, Tokens

        engine = create_engine(os.environ["ZZOL_DATABASE_URL"])
        with Relay(engine, [Stream(name="room")]) as relay:
            zzol_relay.metrics.Metrics().attach(relay)
            with relay.begin(engine) as connection:
                relay.publish_sync(relay.record(connection, "room:A", "t").reply("done"))
            relay.dead_letters.list(DeadLetterFilter(channel="room"))
            tokens = Tokens({"1": "k" * 32})
            tokens.issue("ann", allow=["room:A"])
            relay.hub("room", tokens=tokens, limits=Limits())
            relay.dashboard(no_auth=True)
        print(*sorted(name for name in sys.modules if name.startswith("zzol_relay.compat.")))
    """
    assert run_child(program, **cli_env).output() == ["zzol_relay.compat.old_names zzol_relay.compat.old_places"]
