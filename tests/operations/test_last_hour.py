"""The last hour, derived from the outbox: its figures, how close a sample comes, and what it costs."""

from unittest import mock

import pytest
from sqlalchemy import text

from tests.support.outbox import add_consumer_dead_letter, execute, make_dead, record
from zzol_relay.base import telemetry
from zzol_relay.base.database.dialect import from_now
from zzol_relay.base.deployment.sql.heartbeat import Heartbeat
from zzol_relay.base.reporting import observers
from zzol_relay.operations.sql import last_hour as reading
from zzol_relay.operations.sql.last_hour import HourRows, WaitSpan, read_last_hour
from zzol_relay.operations.statistics.last_hour import last_hour

NO_DEAD_LETTERS = [0] * 60


def fill(engine, count, recorded, ended, *, status="PUBLISHED", first=1, stride=1):
    """Add rows ``n`` = 0 to ``count - 1``. ``recorded`` and ``ended`` are SQL for seconds ago."""
    digits = "(SELECT 0 AS d" + "".join(f" UNION ALL SELECT {d}" for d in range(1, 10)) + ")"
    places = range(len(str(count - 1)))
    numbers = f"SELECT {' + '.join(f'{10**i} * d{i}.d' for i in places)} AS n FROM "
    numbers += ", ".join(f"{digits} d{i}" for i in places)
    ago = "UTC_TIMESTAMP(6) - INTERVAL ROUND(({}) * 1e6) MICROSECOND".format
    id_ = f"{first} + {stride} * n"
    execute(
        engine,
        "INSERT INTO zzol_outbox_event (id, event_id, stream_key, channel, event_type, schema_version, payload,"
        f" occurred_at, status, retry_count, claim_token, replays, created_at, due_at) SELECT {id_},"
        f" UNHEX(LPAD(HEX({id_}), 32, '0')), 'k', 'room', 't', 1, '1', UTC_TIMESTAMP, '{status}', 0, '', 0,"
        f" {ago(recorded)}, {ago(ended)} FROM ({numbers}) numbers WHERE n < {count} ORDER BY n",
    )


@pytest.fixture
def small_limits(monkeypatch):
    """So that a few thousand rows are many."""
    for name, value in (("_MAX_EXACT_ROWS", 50), ("_MAX_SAMPLED_ROWS", 1000), ("_MAX_COUNTED_DEAD_LETTERS", 3)):
        monkeypatch.setattr(reading, name, value)


def test_each_minute_has_its_peak_its_longest_wait_and_its_rate():
    passages = [
        WaitSpan(7200.0, 3550.0, True, 6),  # since before the hour
        WaitSpan(170.0, 70.0, True, 60),
        WaitSpan(65.0, 62.0, False, 100),  # became dead letters, after the others had gone
        WaitSpan(30.0, 0.0, False, 5),  # still wait
        WaitSpan(10.5, 10.0, True, 120),  # too short to count as waiting
        WaitSpan(None, 10.0, True, 60),  # replayed
    ]
    hour = last_hour(HourRows(passages, NO_DEAD_LETTERS), [], None)
    assert hour.waiting == (5, 100, 60, *[0] * 56, 6)
    assert hour.longest_wait == (30, 100, 50, *[0] * 56, 3650)
    assert hour.published == (3, 1, *[0] * 57, 0.1)


def test_minutes_that_the_cleanup_has_emptied_are_unknown():
    assert last_hour(HourRows([], NO_DEAD_LETTERS), [], 650.0).published == (*[0] * 10, *[None] * 50)


def test_a_process_notes_its_direct_events_once_a_minute_for_an_hour(monkeypatch):
    clock = mock.Mock()
    monkeypatch.setattr(observers, "time", clock)
    counters = observers.Counters()
    clock.monotonic.return_value = 0.0
    assert counters.direct_totals() == []
    for second in range(5, 7200, 5):
        clock.monotonic.return_value = float(second)
        counters(telemetry.DirectPublished(10))
        totals = counters.direct_totals()
    assert len(totals) == 63
    process = mock.Mock(heartbeat=Heartbeat.read({"direct_totals": totals}), beat_age=120.0)
    assert last_hour(HourRows([], NO_DEAD_LETTERS), [process], None).published == pytest.approx([0, 0, *[2] * 58])


@pytest.mark.usefixtures("relay_tables", "small_limits")
@pytest.mark.parametrize("stride", [1, 2], ids=["every id", "every second id"])
def test_a_sample_finds_an_outage_and_reads_few_rows(engine, database, stride):
    """Three events a second for an hour, which waited from 40 to 20 minutes ago. Three are stuck, and many are old."""
    fill(engine, 9000, "50000 - n", "50000 - n", stride=stride)
    recorded = "3600 - n / 3"
    ended = f"IF({recorded} BETWEEN 1201 AND 2400, 1201, {recorded})"
    fill(engine, 10_000, recorded, ended, first=20_000, stride=stride)
    fill(engine, 3, "130", "0", status="PENDING", first=20_000 + 10_000 * stride)
    reads = []

    def count(connection):
        status = connection.execute(text("SHOW SESSION STATUS LIKE 'Handler_read%'"))
        reads.append(sum(int(value) for _, value in status))

    run = database.run

    def counted(name, work):
        return run(name, lambda connection: (count(connection), work(connection), count(connection))[1])

    with mock.patch.object(database, "run", counted):
        hour = last_hour(read_last_hour(database), [], None)
    assert reads[1] - reads[0] < 3000
    assert hour.is_estimate
    assert max(hour.waiting) == pytest.approx(3600, rel=0.15)
    assert max(hour.longest_wait) == pytest.approx(1200, rel=0.1)
    assert sum(hour.published) * 60 == pytest.approx(10_000, rel=0.1)
    assert set(hour.published[23:39]) == set(hour.waiting[5:19]) == set(hour.waiting[43:]) == {0}
    assert hour.waiting[0] == 3, "a few rows of another status are all read"


@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables", "small_limits")
def test_a_backlog_from_before_the_hour_is_seen(engine, database):
    fill(engine, 5000, "20000 - n", "601")
    hour = last_hour(read_last_hour(database), [], None)
    assert hour.waiting[59] == hour.waiting[30] == pytest.approx(5000, rel=0.05)
    assert hour.waiting[0] == 0


@pytest.mark.extended
@pytest.mark.usefixtures("relay_tables", "small_limits")
def test_minutes_before_the_counted_dead_letters_are_unknown(producer, engine, database):
    record(producer, engine, count=2)
    make_dead(engine, ago=61)
    for number, minutes in enumerate((9, 5, 1, 1), start=1):
        add_consumer_dead_letter(engine, number, created_at=from_now(-60 * minutes - 1))
    assert read_last_hour(database).dead_letters == [0, 4, 0, 0, 0, 1, *[None] * 54]


@pytest.mark.usefixtures("relay_tables")
def test_a_replayed_event_has_not_waited_since_it_was_recorded(engine, database):
    fill(engine, 6, "90000", "1")
    execute(engine, "UPDATE zzol_outbox_event SET replays = 1")
    hour = last_hour(read_last_hour(database), [], None)
    assert (hour.published[0], max(hour.waiting), max(hour.longest_wait), hour.is_estimate) == (0.1, 0, 0, False)
