"""The old names of dead letters, of their filters, of ``relay.events``, and of the tools for tests."""

import dataclasses
import uuid

import pytest
from sqlalchemy.orm import Session

import zzol_relay
from tests.support.outbox import add_consumer_dead_letter, make_dead
from zzol_relay import ConfigurationError, DeadLetterError, DeadLetterFilter, Event, Relay, Stream, dashboard, testing

pytestmark = [pytest.mark.upgrades, pytest.mark.filterwarnings("ignore:.* is deprecated:DeprecationWarning")]

AGGREGATES = [
    ("room", "room", "A"), ("room", "room", "A"), ("room", "player", "A"), ("room", "room", "a"), ("room", None, None),
    ("room-2", "room", "A"), ("room-2", "player", "room/A"), ("log", "room", "A"),
]  # fmt: skip


@pytest.fixture
def relay(engine, make_relay, relay_tables):
    streams = [Stream(name=name) for name in ("room", "room-2", "log")]
    return make_relay(engine, streams, mode="polling", start=False)


@pytest.fixture
def ids(relay, engine):
    """The ids of an event for each of ``AGGREGATES``. Its data is its place in that list."""
    events = [
        Event(type="t", stream=stream, aggregate_type=kind, aggregate_id=id, data=place)
        for place, (stream, kind, id) in enumerate(AGGREGATES)
    ]
    with relay.begin(engine) as connection:
        return [event.event_id for event in relay.record_all(connection, events)]


def places(records):
    return [int(record.payload) for record in records]


def test_dead_letters(relay, engine, ids):
    letters = relay.dead_letters
    assert (letters.waiting_behind(ids[0]), letters.waiting_behind(event_id=ids[1])) == (1, 0)
    with pytest.raises(DeadLetterError, match="not in the outbox"):
        letters.waiting_behind(uuid.uuid4())
    make_dead(engine)
    for wanted, expected in [
        ({"stream": "room"}, [0, 1, 2, 3, 4]),
        ({"aggregate": "room:A"}, [0, 1, 5, 7]),
        ({"aggregate": "room:A", "type": "other"}, []),
        ({"aggregate": "player:room/A"}, [6]),
        ({"aggregate": "room:A", "stream": "log"}, [7]),
        ({"aggregate": None, "stream": None}, list(range(8))),
    ]:
        filter = DeadLetterFilter(**wanted)
        assert sorted(places(letters.list(filter))) == expected
        assert {name: getattr(filter, name) for name in wanted} == wanted
    everywhere = DeadLetterFilter(aggregate="room:A")
    assert letters.count(dataclasses.replace(everywhere, stream="room")) == 2
    with pytest.raises(ConfigurationError, match="type:id"):
        DeadLetterFilter(aggregate="A")

    letter = letters.show(event_id=ids[2])
    assert (letter.aggregate_type, letter.aggregate_id, letter.updated_at) == ("player", "A", letter.due_at)
    assert letters.replay(event_ids=ids[2:3], actor="ann") == letters.discard(event_ids=ids[3:4]) == 1
    assert letters.replay_matching(everywhere, limit=1) == 1
    assert letters.discard_matching(filter=everywhere, tag="all") == 3
    assert sorted(places(letters.list())) == [4, 6]
    assert [(each.action, each.affected) for each in letters.audit()][::3] == [("discard", 3), ("replay", 1)]


def test_inbox_dead_letters(relay, engine):
    for number, consumer in enumerate(["mail", "billing", "mail", "billing", "mail"], 1):
        add_consumer_dead_letter(engine, number, consumer=consumer)
    letters = relay.inbox_dead_letters
    assert [letter.id for letter in letters.list(limit=3)] == [1, 2, 3]
    assert [letter.id for letter in letters.list(consumer="mail", after=1)] == [3, 5]
    (letter,) = letters.list(DeadLetterFilter(aggregate="orders:o2"))
    assert isinstance(letter, zzol_relay.DeadEntry)
    assert (letter, letter.aggregate_type, letter.aggregate_id) == (letters.show(id=2), "orders", "o2")
    assert letters.discard(ids=[1]) == letters.replay(ids=[2], actor="ann") == 1
    # The last one of a page may have gone in the meantime.
    assert [letter.id for letter in letters.list(after=2)] == [3, 4, 5]
    assert letters.replay_matching(DeadLetterFilter(), consumer="billing") == 1
    assert letters.discard_matching(DeadLetterFilter(stream="orders"), consumer="mail", limit=1) == 1
    assert (letters.count(), letters.count(consumer="billing"), len(letters.audit())) == (1, 0, 4)


def test_finding_events(relay, ids):
    assert places(relay.events.of_aggregate("room:A")) == [7, 0, 1, 5]
    assert places(relay.events.of_aggregate("room:A", stream="room", limit=1)) == [1]
    story = relay.events.story(ids[0])
    assert isinstance(story, zzol_relay.Story)
    assert (story.entry, story.waiting_behind, story.audit) == (None, 1, [])
    assert (story.record.updated_at, story.record.claimed_by) == (story.record.created_at, None)
    testing.run_relay_once(relay)
    assert relay.events.story(ids[0], audited=1).entry == "present"
    direct = Event("room:A", "t", event_id=uuid.uuid4())
    relay.publish_sync(direct)
    assert relay.events.story(direct.event_id) is None
    status = relay.status()
    assert status.loops is status.health.loops


def test_the_arguments_of_the_dashboard(sqlite_engine, make_relay):
    access = dashboard.Access(password="long enough")
    assert (access.asks, dashboard.Access(open=True).asks) == (True, False)
    operator = make_relay(sqlite_engine, start=False)._process.operator
    assert dashboard.make_dashboard(operator, access, interval=0.5).state.live._interval == 0.5


def test_a_fake_broker_has_outages_and_losses(sqlite_engine):
    def types():
        return [entry.type for entry in broker.entries("room")]

    streams = [Stream(name="room", shards=4), Stream(name="room2")]
    with testing.FakeBroker() as broker:
        relay = Relay(sqlite_engine, streams, redis_url=broker.url, mode="polling")
        relay.publish_sync("room:A", "first")
        relay.publish_sync("room2:A", "elsewhere")
        broker.stop()
        assert types() == ["first"]
        with pytest.raises(zzol_relay.BrokerError):
            relay.publish_sync("room:A", "refused")
        with Session(sqlite_engine) as session, session.begin():
            relay.record(session, "room:B", "second")
        broker.start()
        testing.run_relay_once(relay)
        relay.stop()
        assert (types(), broker.entries("room", key_prefix="other")) == (["first", "second"], [])
        broker.stop()
        broker.clear()
        assert types() == []
        broker.start()
        assert types() == []
