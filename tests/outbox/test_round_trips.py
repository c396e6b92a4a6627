"""How many statements recording takes. Each is a round trip, and some are made while channels are locked."""

import uuid
from datetime import timedelta

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from tests.support.databases import ON_MARIADB_11_TOO, ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.streams import entries_in_order, outbox_rows, statuses, values
from tests.support.waiting import wait_until
from zzol_relay import Event, InvalidEventError, SequenceError
from zzol_relay.telemetry import Recorded

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.fixture
def one_connection(engine, make_engine):
    execute(engine, "CREATE TABLE note (id INT AUTO_INCREMENT PRIMARY KEY)")
    return make_engine(engine.url, pool_size=1, max_overflow=0)


@pytest.fixture
def relay(one_connection, make_relay):
    return make_relay(one_connection, worker=False)


def in_rooms(rooms, **fields):
    return [Event(f"room:{room}", "t", number, **fields) for number, room in enumerate(rooms)]


def record_all_now(relay, target, events):
    """A chosen sequence number has the same effect."""
    return relay._process.outbox.recorder.record_all(target, events, now=True)


def check_published(engine, redis_client, count):
    """Each row is marked with the entry of its own event."""
    wait_until(lambda: statuses(engine) == {"PUBLISHED": count})
    marked = {(str(uuid.UUID(bytes=row.event_id)), row.stream_entry_id) for row in outbox_rows(engine)}
    assert marked == {(entry.event_id, entry.entry_id) for entry in entries_in_order(redis_client)}


def record_and_schedule(relay, session):
    relay.record(session, "room:A", "t")
    relay.record(session, "room:A", "t", at=timedelta(hours=1))


def record_and_write(relay, session, rooms):
    relay.record_all(session, in_rooms(rooms))
    session.execute(text("INSERT INTO note VALUES ()"))


WAYS = {
    "one record": (1, 5, lambda relay, session: relay.record(session, "room:A", "t")),
    "100 in one channel": (100, 10, lambda relay, session: relay.record_all(session, in_rooms("A" * 100))),
    "100 in 100 channels": (100, 10, lambda relay, session: relay.record_all(session, in_rooms(range(100)))),
    "one now": (1, 7, lambda relay, session: relay.record_now(session, "room:A", "t")),
    "one unordered": (1, 4, lambda relay, session: relay.record(session, "room", "t")),
    "two records": (2, 7, lambda relay, session: [relay.record(session, each) for each in in_rooms("BA")]),
    "ten records": (10, 7, lambda relay, session: [relay.record(session, each) for each in in_rooms(range(10))]),
    "own id": (1, 5, lambda relay, session: relay.record(session, Event("room:A", "t", event_id=uuid.uuid4()))),
    "a timer last": (1, 8, record_and_schedule),
    "a write last": (1, 11, lambda relay, session: record_and_write(relay, session, "A")),
    "100 and a write": (100, 13, lambda relay, session: record_and_write(relay, session, range(100))),
}


@pytest.mark.extended
@ON_MARIADB_11_TOO
@ON_MYSQLDB_TOO
@pytest.mark.parametrize("way", WAYS)
def test_statements_of_a_transaction(relay, one_connection, engine, redis_client, way):
    count, most, record = WAYS[way]
    with one_connection.connect() as connection:
        driver = connection.connection.dbapi_connection

    def counted_by_the_server():
        with driver.cursor() as cursor:
            cursor.execute("SHOW SESSION STATUS LIKE 'Questions'")
            return int(cursor.fetchone()[1])

    def transact():
        before = counted_by_the_server()
        with Session(one_connection) as session, session.begin():
            session.execute(text("INSERT INTO note VALUES ()"))
            record(relay, session)
        # One of them has asked for the count.
        return counted_by_the_server() - before - 1

    transact()
    assert transact() <= most
    check_published(engine, redis_client, 2 * count)


@pytest.mark.extended
@ON_MARIADB_11_TOO
def test_the_ids_of_one_insert_need_not_be_consecutive(relay, one_connection, engine, redis_client):
    with relay.begin(one_connection) as connection:
        connection.exec_driver_sql("SET auto_increment_increment = 7")
        relay.record_all(connection, in_rooms("ABAB"))
    check_published(engine, redis_client, 4)


@pytest.mark.extended
def test_a_limit_of_the_session_hides_no_row(relay, one_connection, engine, redis_client, facts):
    with relay.begin(one_connection) as connection:
        connection.exec_driver_sql("SET sql_select_limit = 2")
        relay.record_all(connection, in_rooms("ABCDE"))
    assert [len(fact.event_ids) for fact in facts.of(Recorded)] == [5]
    check_published(engine, redis_client, 5)


@pytest.mark.extended
@ON_MYSQLDB_TOO
@pytest.mark.parametrize("channel", ["room:{}", "room:" + "😀'" * 50 + "{}"], ids=["short", "long"])
def test_no_statement_exceeds_twice_the_largest_payload(one_connection, engine, make_relay, redis_client, channel):
    relay = make_relay(one_connection, worker=False, max_payload_bytes=2000)
    sizes = []

    @event.listens_for(one_connection, "before_cursor_execute")
    def measure(connection, cursor, statement, parameters, *rest):
        # The public method of mysqlclient fails on bytes.
        sent = getattr(cursor, "_mogrify", cursor.mogrify)(statement, parameters)
        sizes.append(len(sent if isinstance(sent, bytes) else sent.encode(errors="surrogateescape")))

    with relay.begin(one_connection) as connection:
        relay.record_all(connection, [Event(channel.format(n // 2), "t", "'" * (n % 5 * 150)) for n in range(240)])
    assert 2000 < max(sizes) <= 4000
    check_published(engine, redis_client, 240)


@pytest.mark.extended
@ON_MARIADB_11_TOO
def test_given_sequences_mix_with_others(relay, engine, redis_client):
    def events(*places):
        return [Event(f"room:{room}", "t", sequence=sequence) for room, sequence in places]

    with relay.begin(engine) as connection:
        relay.record_all(connection, events(("A", None), ("B", 5), ("A", 7), ("A", None), ("C", None)))
        with pytest.raises(SequenceError) as caught:
            relay.record_all(connection, events(("A", None), ("B", None), ("B", 6)))
        relay.record_all(connection, events(("A", None), ("B", None), ("C", 2)))
        relay.record_all(connection, events(("C", None), ("C", 9)))
        relay.record(connection, "room:C", "t")
    assert (caught.value.sequence, caught.value.last) == (6, 6)
    found = {room: [] for room in "ABC"}
    for row in outbox_rows(engine):
        found[row.channel[-1]].append((row.prev_sequence, row.sequence))
    assert found == {
        "A": [(0, 1), (1, 7), (7, 8), (8, 9)],
        "B": [(0, 5), (5, 6)],
        "C": [(0, 1), (1, 2), (2, 3), (3, 9), (9, 10)],
    }
    check_published(engine, redis_client, 11)


@pytest.mark.extended
def test_the_error_names_the_event_that_was_refused(relay, engine):
    with relay.begin(engine) as connection:
        first, _ = record_all_now(relay, connection, in_rooms("AB"))
        again = Event("room:D", "t", "secret", event_id=first.event_id)
        with pytest.raises(InvalidEventError, match=str(first.event_id)) as caught:
            record_all_now(relay, connection, [*in_rooms("CE"), again])
        assert "secret" not in f"{caught.value.__cause__} {caught.value.__cause__.__context__}"
        connection.execute(text("DELETE FROM zzol_outbox_channel WHERE channel = 'room:B'"))
        with pytest.raises(SequenceError, match=r"room:B.*zzol_outbox_channel is behind"):
            record_all_now(relay, connection, in_rooms("ABC"))
    assert outbox_rows(engine, "channel") == [("room:A",), ("room:B",)]
    assert column(engine, "SELECT last_sequence FROM zzol_outbox_channel") == [1]


@pytest.mark.extended
@ON_MARIADB_11_TOO
def test_record_all_waits_only_for_its_own_channels_and_locks_them_in_order(relay, engine):
    with relay.begin(engine) as connection:
        relay.record_all(connection, in_rooms("ABCD"))
    with Session(engine) as holder, Session(engine) as session:
        relay.record_now(holder, "room:B", "t")
        session.execute(text("SET innodb_lock_wait_timeout = 1"))
        assert [each.sequence for each in record_all_now(relay, session, in_rooms("DCA"))] == [2, 2, 2]
        # No gap is locked either.
        relay.record_now(holder, "room:CC", "t")
        session.rollback()
        # Otherwise the rollback to our savepoint would release all locks.
        session.execute(text("INSERT INTO note VALUES ()"))
        session.execute(text("SET innodb_lock_wait_timeout = 1"))
        with pytest.raises(OperationalError, match="Lock wait"):
            record_all_now(relay, session, in_rooms("DBA"))
        free = "SELECT channel FROM zzol_outbox_channel WHERE channel IN ('room:A', 'room:D') FOR UPDATE SKIP LOCKED"
        assert column(engine, free) == ["room:D"]


@pytest.mark.extended
@ON_MARIADB_11_TOO
def test_record_all_neither_begins_the_snapshot_nor_depends_on_it(relay, one_connection, engine):
    count_notes = text("SELECT COUNT(*) FROM note")
    with Session(one_connection) as session:
        session.execute(text("/*M!110602 SET innodb_snapshot_isolation = OFF */"))
        relay.record(session, Event("room:A", "t", event_id=uuid.uuid4()))
        session.execute(text("DO 1"))
        record_all_now(relay, session, in_rooms("AB"))
        execute(engine, "INSERT INTO note VALUES ()")
        assert session.scalar(count_notes) == 1
        session.execute(text("/*M!110602 SET innodb_snapshot_isolation = ON */"))
        with relay.begin(engine) as other:
            relay.record_all(other, in_rooms("CD"))
        assert [each.sequence for each in record_all_now(relay, session, in_rooms("CD"))] == [2, 2]


@pytest.mark.extended
@pytest.mark.parametrize("by", ["this transaction", "another one"])
@pytest.mark.parametrize("channel", ["room", "room:A"])
def test_an_event_that_was_rolled_back_is_not_taken_for_a_later_one(relay, engine, redis_client, facts, by, channel):
    same = uuid.uuid4()
    with relay.begin(engine) as connection:
        connection.exec_driver_sql("SAVEPOINT mine")
        relay.record_all(connection, [Event(channel, "t", "lost"), Event(channel, "t", "lost too", event_id=same)])
        connection.exec_driver_sql("ROLLBACK TO SAVEPOINT mine")
        kept = [Event(channel, "t", "first"), Event(channel, "t", "second", event_id=same)]
        if by == "this transaction":
            relay.record_all(connection, kept)
        else:
            with relay.begin(engine) as other:
                relay.record_all(other, kept)
    check_published(engine, redis_client, 2)
    assert values(redis_client) == ["first", "second"]
    assert [len(fact.event_ids) for fact in facts.of(Recorded)] == [2]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_listener_may_record_the_first_events_right_before_the_commit(relay, engine, redis_client):
    with Session(engine) as session, session.begin():
        event.listen(session, "before_commit", lambda session: relay.record_all(session, in_rooms("ABC")))
    check_published(engine, redis_client, 3)
