"""``Rules.record_joins``: each recorded join gets one leave, also if its hub dies or Redis is emptied."""

import json
from types import SimpleNamespace

import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError

from tests.support.databases import ON_ONE_DATABASE
from tests.support.grants import create_user
from tests.support.hub import serving
from tests.support.outbox import column
from tests.support.waiting import until
from zzol_relay import ConfigurationError, Stream
from zzol_relay.hub import Rules
from zzol_relay.hub.presence import visits
from zzol_relay.hub.sql.visits import VisitStore

STREAMS = [Stream(name="room", shards=2), Stream(name="visit", shards=2)]
RULES = {"room": Rules(record_joins="visit")}
HELD = "SELECT COUNT(*) FROM zzol_outbox_scheduled WHERE due_at IS NULL AND ended_at IS NULL"


def recorded(engine):
    """Of each event its type, its channel and its user."""
    with engine.connect() as connection:
        rows = connection.execute(text("SELECT * FROM zzol_outbox_event ORDER BY channel, sequence"))
        return [(row.event_type, row.channel, json.loads(row.payload)["user"]) for row in rows]


@pytest.fixture(autouse=True)
def _long_stop_timeout(monkeypatch):
    monkeypatch.setattr(visits, "_STOP_TIMEOUT_SECONDS", 30)


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr(visits, "_HEARTBEAT_SECONDS", 0.05)
    monkeypatch.setattr(visits, "_OUTAGE_GRACE_SECONDS", 0.0)


class Member:
    rules = RULES["room"]

    def __init__(self, user, channel="room:A"):
        self.user, self.channel, self.client, self.subscribed = user, channel, SimpleNamespace(id=user), True


def leave(hub, member):
    member.subscribed = False
    hub.changed(member)


@pytest.mark.extended
async def test_joins_and_leaves_of_two_hubs(engine, relay_tables, make_relay, redis_client):
    url = create_user(engine, "app", without="alembic_version").render_as_string(hide_password=False)
    # In an ordinary stream, the members would leave whenever their hub notices that Redis was emptied.
    streams = [Stream(name="room", shards=2, durable=True), *STREAMS[1:]]
    one, two = (make_relay(url, streams, start=False) for _ in range(2))
    async with one, two:
        seen = []
        async with one.subscribe("visit", lambda _, entries: seen.extend(entries)), serving(one, rules=RULES) as first:
            ann = await first.peer("A", user="ann")
            await until(lambda: seen)
            async with serving(two, rules=RULES) as second:
                await second.peer("A", "B", user="bob")
                await until(lambda: len(seen) == 3)
                await ann.leave("A")
                await ann.subscribe("A")
                await until(lambda: len(seen) == 5)
                redis_client.flushall()
            await until(lambda: len(recorded(engine)) == 7)
            assert column(engine, HELD) == [1]
        await until(lambda: len(recorded(engine)) == 8)
    assert [(kind, user) for kind, channel, user in recorded(engine) if channel == "visit:A"] == [
        ("join", "ann"), ("join", "bob"), ("leave", "ann"), ("join", "ann"), ("leave", "bob"), ("leave", "ann"),
    ]  # fmt: skip
    assert seen[0].json() == seen[3].json() == {"channel": "room:A", "user": "ann", "client": ann.id}
    assert seen[3].causation_id == seen[0].event_id != seen[4].event_id
    assert column(engine, "SELECT holder FROM zzol_relay_duty WHERE name LIKE 'hub %'") == [None, None]


@pytest.fixture
async def make_hub(database, relay_tables):
    made = []
    yield lambda: made.append(visits.Visits(VisitStore(database, lambda _: "zzol:{room:0}"))) or made[-1]
    for each in made:
        await each.stop()


async def test_a_frozen_hub_loses_its_members_and_they_join_again(engine, make_hub, worker, quick, monkeypatch):
    for module in ("zzol_relay.hub.sql.visits", "zzol_relay.hub.presence.visits"):
        monkeypatch.setattr(f"{module}.BATCH", 2)
    frozen, other, members = make_hub(), make_hub(), [Member(user) for user in "abcde"]
    for member in members:
        frozen.changed(member)
    for _ in range(3):
        await frozen.step()
    with monkeypatch.context() as last_heartbeat:
        last_heartbeat.setattr(visits, "_LEASE_SECONDS", 0.2)
        await frozen._write()
    while column(engine, HELD) == [5]:
        await other.step()
    # The other has got only so far. The hub itself finishes that.
    assert column(engine, HELD) == [3]
    leave(frozen, members[0])
    for _ in range(3):
        await frozen.step()
    while worker.run_once():
        pass
    by_user = {user: [kind for kind, _, who in recorded(engine) if who == user] for user in "abcde"}
    assert by_user == {"a": ["join", "leave"]} | {user: ["join", "leave", "join"] for user in "bcde"}


@pytest.mark.extended
async def test_a_lost_reply_repeats_nothing_and_few_changes_wait(engine, make_hub, worker, monkeypatch):
    hub, ann, write = make_hub(), Member("ann"), VisitStore.write

    def loses_its_reply(*arguments):
        write(*arguments)
        raise OperationalError(None, None, Exception())

    with monkeypatch.context() as patch:
        patch.setattr(visits, "_MAX_WAITING", 3)
        patch.setattr(VisitStore, "write", loses_its_reply)
        hub.changed(ann)
        hub.changed(bob := Member("bob"))
        leave(hub, bob)
        for _ in range(2):
            with pytest.raises(OperationalError):
                await hub.step()
            for _ in range(100):
                hub.changed(brief := Member("brief"))
                leave(hub, brief)
            leave(hub, ann)
    await hub.step()
    worker.run_once()
    assert [(kind, user) for kind, _, user in recorded(engine)] == [
        ("join", "ann"), ("join", "bob"), ("leave", "bob"), ("leave", "ann"),
    ]  # fmt: skip


@ON_ONE_DATABASE
async def test_an_outage_of_the_database_lets_nobody_leave(engine, make_hub):
    slow, quick = make_hub(), make_hub()
    slow.changed(Member("ann"))
    await slow.step()
    await quick.step()
    quick._healthy_since -= 60
    with engine.begin() as connection:
        connection.execute(text("UPDATE zzol_relay_duty SET lease_until = '2020-01-01'"))
    quick.changed(Member("bob"))
    await quick.step()
    assert column(engine, HELD) == [2]


@pytest.mark.extended
async def test_on_sqlite_an_anonymous_member_gets_a_user(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, STREAMS, start=False)
    hub, member = visits.Visits(VisitStore(relay._process.database, lambda _: "zzol:{room:0}")), Member("", "room")
    for member.user in ("", "", "ann"):
        hub.changed(member)
    await hub.stop()
    relay.run_once()
    assert recorded(sqlite_engine) == [(kind, "visit:room", user) for user in ("", "ann") for kind in ("join", "leave")]


def test_the_stream_must_exist(sqlite_engine, make_relay):
    with pytest.raises(ConfigurationError, match="record_joins: 'visit' is not one of the streams"):
        make_relay(sqlite_engine, start=False).hub("room", tokens=None, rules=RULES)
