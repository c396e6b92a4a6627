"""Each occurrence of a recurring event is recorded once. Most tests choose the time that the database reports."""

import uuid
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from tests.support import grants
from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.streams import entries
from tests.support.waiting import until, wait_until
from zzol_relay import ConfigurationError, Event, InvalidEventError
from zzol_relay.app.internals import process_of
from zzol_relay.outbox.recurring.sql.store import RecurringStore

pytestmark = pytest.mark.usefixtures("relay_tables")

EVERY_SECOND = "* * * * * *"
HOURLY = "0 * * * *"


@pytest.fixture
def check_at(monkeypatch):
    """``check_at("10:00", *relays)`` runs the job of each relay as if it were that time."""
    read = RecurringStore.read

    def check(time, *relays, day="2020-01-01"):
        now = datetime.fromisoformat(f"{day} {time}").replace(tzinfo=UTC)
        monkeypatch.setattr(RecurringStore, "read", lambda store, names=None: (now, read(store, names)[1]))
        for relay in relays:
            process_of(relay).recurring.run_once()

    return check


@pytest.fixture
def declare(engine, make_relay):
    def make(cron=HOURLY, database=engine, timezone="UTC", **options):
        relay = make_relay(database, start=False, **options)
        relay.recurring("room:A", "reset", {"coins": 5}, cron=cron, timezone=timezone)
        return relay

    return make


@pytest.fixture
def url_of(engine):
    """``url_of("app")`` creates a user with the documented grants. These tables have no migration history."""
    return lambda user: grants.create_user(engine, user, without="alembic").render_as_string(hide_password=False)


@pytest.fixture
def revoked(engine, url_of):
    """``revoked("worker", "INSERT", "outbox_scheduled")`` creates a user that lacks one of the documented grants."""

    def make(user, privilege, table):
        url = url_of(user)
        execute(engine, f"REVOKE {privilege} ON zzol_{table} FROM '{sqlalchemy.make_url(url).username}'@'127.0.0.1'")
        return url

    return make


def planned(engine):
    return [f"{each:%H:%M}" for each in column(engine, "SELECT occurred_at FROM zzol_outbox_scheduled ORDER BY id")]


def findings(relay):
    relay.beat()
    return [each.name for each in relay.diagnose() if each.name.startswith("recurring")]


def test_a_new_schedule_starts_with_its_next_occurrence_and_records_it_once(declare, check_at, engine):
    relays = declare(), declare()
    check_at("09:30", *relays)
    assert planned(engine) == []
    check_at("10:00", *relays)
    assert planned(engine) == ["10:00"]
    # The cleanup frees the ID, and the clock goes back.
    execute(engine, "DELETE FROM zzol_outbox_scheduled")
    check_at("09:59", *relays)
    check_at("10:01", *relays, declare())
    assert planned(engine) == []


def test_a_process_that_read_the_row_before_it_changed_records_nothing(declare, check_at, engine, monkeypatch):
    first, frozen = declare(), declare()
    check_at("09:30", first, frozen)
    _, stale = RecurringStore(process_of(frozen).database).read()
    check_at("10:00", first)
    execute(engine, "DELETE FROM zzol_outbox_scheduled")
    monkeypatch.setattr(RecurringStore, "read", lambda *_: (datetime(2020, 1, 1, 10, tzinfo=UTC), stale))
    process_of(frozen).recurring.run_once()
    assert planned(engine) == []


def test_only_the_latest_occurrence_is_recorded_after_downtime(declare, check_at, engine, caplog):
    check_at("09:30", declare())
    check_at("15:30", declare())
    assert planned(engine) == ["15:00"]
    assert "were missed" in caplog.text


def test_a_changed_schedule_settles_the_old_one_and_starts_now(declare, check_at, engine):
    check_at("09:30", declare())
    check_at("10:40", declare("15 * * * *"), declare("15 * * * *"))
    check_at("12:05", declare("15 * * * *"))
    assert planned(engine) == ["10:00", "11:15"]


@pytest.mark.parametrize(
    ("cron", "day", "time", "is_recorded"),
    [
        ("0 0 1 4 *", "2020-04-07", "23:59", True),
        ("0 0 1 4 *", "2020-04-08", "00:00", False),
        ("0 0 1 7 *", "2020-04-01", "00:59", True),
        ("0 0 1 7 *", "2020-04-01", "01:00", False),
    ],
)
def test_an_old_occurrence_is_reported_instead_of_recorded(cron, day, time, is_recorded, declare, check_at, engine):
    check_at("12:00", declare("0 0 1 4 *"))
    relay = declare(cron)
    check_at(time, relay, declare(cron), day=day)
    assert planned(engine) == (["00:00"] if is_recorded else [])
    assert findings(relay) == ([] if is_recorded else ["recurring-missed:room:A reset"])
    check_at("12:00", relay, day="2020-04-10")
    assert findings(relay) == []
    assert len(planned(engine)) == is_recorded


def test_a_schedule_that_nobody_declares_is_reported_until_it_is_retired(declare, check_at, engine, url_of, make_relay):
    operator = {"ZZOL_DATABASE_URL": url_of("operator")}
    relay = declare()
    check_at("09:30", relay)
    relay.beat()
    assert run_cli("recurring", "retire", "room:A", "reset", **operator).code == 1
    execute(engine, "DELETE FROM zzol_relay_instance")
    other = make_relay(engine, start=False)
    assert findings(other) == ["recurring-undeclared:room:A reset"]
    assert '"declared": false' in run_cli("recurring", "list", "--json", **operator).out
    assert run_cli("recurring", "retire", "room:A", "reset", "--by", "ann", **operator).code == 0
    assert findings(other) == []
    assert column(engine, "SELECT actor FROM zzol_relay_audit WHERE action = 'retire'") == ["ann"]
    relay = declare()
    check_at("11:30", relay)
    check_at("12:00", relay)
    assert planned(engine) == ["12:00"]


def test_retiring_names_the_grant_that_it_lacks(declare, check_at, revoked):
    check_at("09:30", declare())
    url = revoked("operator", "UPDATE (progress)", "relay_duty")
    assert "UPDATE (progress)" in run_cli("recurring", "retire", "room:A", "reset", ZZOL_DATABASE_URL=url).err


def test_a_heartbeat_only_names_its_list_and_unused_lists_are_overwritten(declare, check_at, engine):
    def lists():
        return column(engine, "SELECT name FROM zzol_relay_duty WHERE name LIKE 'crons:%'")

    running = declare("1 * * * *")
    check_at("09:30", running, declare("2 * * * *"))
    running.beat()
    assert b"room:A" not in column(engine, "SELECT counters FROM zzol_relay_instance")[0]
    for minute in (3, 4):
        execute(engine, "UPDATE zzol_relay_duty SET last_run_at = '2020-01-01' WHERE name LIKE 'crons:%'")
        latest = declare(f"{minute} * * * *")
        check_at("09:30", latest)
    assert len(lists()) == 2
    assert findings(latest) == ["recurring-differs:room:A reset"]


def test_two_versions_both_occur_and_share_common_times(declare, check_at, engine):
    old, new = declare("*/20 * * * *"), declare("*/30 * * * *")
    for time in ("09:10", "09:20", "09:30", "09:40", "10:00"):
        check_at(time, old, new)
    assert planned(engine) == ["09:20", "09:30", "09:40", "10:00"]
    old.beat()
    assert findings(new) == ["recurring-differs:room:A reset"]
    check_at("10:25", new)
    check_at("10:26", declare("*/30 * * * *"))
    assert planned(engine)[4:] == []


@pytest.mark.parametrize(("day", "expected"), [("2020-03-29", "01:00"), ("2020-10-25", "00:30")])
def test_a_daily_event_occurs_once_when_clocks_change(day, expected, declare, check_at, engine):
    relay = declare("30 2 * * *", timezone="Europe/Berlin")
    for time in ("00:00", "00:30", "01:00", "01:10", "01:30", "02:30", "03:30"):
        check_at(time, relay, day=day)
    assert planned(engine) == [expected]


@pytest.mark.parametrize("has_row", [True, False])
def test_an_occurrence_that_a_restore_undid_is_repeated_with_its_id(has_row, declare, check_at, engine):
    relay = declare()
    check_at("09:30", relay)
    execute(engine, f"CREATE TABLE backup AS SELECT * FROM zzol_relay_duty WHERE {has_row}")
    check_at("10:00", relay)
    check_at("11:00", relay)
    ids = column(engine, "SELECT event_id FROM zzol_outbox_scheduled ORDER BY id")
    execute(engine, "DELETE FROM zzol_outbox_scheduled")
    execute(engine, "DELETE FROM zzol_relay_duty")
    execute(engine, "INSERT INTO zzol_relay_duty SELECT * FROM backup")
    check_at("11:10", relay)
    assert column(engine, "SELECT event_id FROM zzol_outbox_scheduled") == ids[1:]


def test_status_reports_a_schedule_that_a_wrong_clock_has_advanced(declare, check_at):
    relay = declare()
    check_at("09:30", relay)
    check_at("20:00", relay)
    assert findings(relay) == []
    check_at("09:40", relay)
    assert findings(relay) == ["recurring-ahead:room:A reset"]


def test_status_reports_an_overdue_schedule_until_it_is_recorded(declare, check_at, engine, revoked, caplog):
    relay = declare(database=revoked("worker", "INSERT", "outbox_scheduled"))
    for time in ("09:30", "10:01", "10:01"):
        check_at(time, relay)
    assert caplog.text.count("grant its database user INSERT") == 1
    relay.beat()
    other = declare()
    assert findings(other) == ["recurring-overdue:room:A reset"]
    check_at("10:02", other, relay)
    relay.beat()
    assert findings(other) == []
    assert planned(engine) == ["10:00"]


def test_status_reports_every_overdue_schedule_including_a_changed_one(declare, check_at, revoked):
    check_at("07:30", declare("20 9 * * *"))
    relay = declare(database=revoked("worker", "INSERT", "outbox_scheduled"))
    relay.recurring("room:B", "reset", cron=HOURLY)
    for time in ("09:30", "10:01"):
        check_at(time, relay)
    assert findings(relay) == ["recurring-overdue:room:A reset", "recurring-overdue:room:B reset"]


@pytest.mark.parametrize("user", ["app", "worker"])
def test_the_documented_grants_are_enough(user, declare, url_of, make_relay, redis_client):
    declare(EVERY_SECOND, url_of(user)).start()
    wait_until(lambda: len(entries(redis_client)) >= 2)
    assert entries(redis_client)[0].data == {"coins": 5}
    operator = make_relay(url_of("operator"), [], start=False)
    assert len(RecurringStore(process_of(operator).database).read()[1]) == 1


@ON_ONE_DATABASE
def test_a_schedule_works_on_sqlite_and_after_a_restart(declare, sqlite_engine, redis_client):
    relay = declare(EVERY_SECOND, sqlite_engine)
    with relay:
        wait_until(lambda: entries(redis_client))
        with pytest.raises(ConfigurationError, match="before you start"):
            relay.recurring("room:B", "reset", cron=HOURLY)
    with pytest.raises(ConfigurationError, match="twice"):
        relay.recurring("room:A", "reset", cron=HOURLY)
    count = len(column(sqlite_engine, "SELECT id FROM zzol_outbox_scheduled"))
    with relay:
        wait_until(lambda: len(entries(redis_client)) > count)


@ON_ONE_DATABASE
async def test_a_schedule_works_with_an_async_engine(declare, database_url, redis_client):
    engine = create_async_engine(database_url.replace("pymysql", "aiomysql"))
    async with declare(EVERY_SECOND, engine):
        await until(lambda: entries(redis_client))
    await engine.dispose()


@ON_ONE_DATABASE
def test_idle_schedules_share_one_statement_per_minute(declare, check_at):
    relay = declare()
    for number in range(99):
        relay.recurring(f"room:{number}", "reset", cron=HOURLY)
    check_at("09:30", relay)
    process = process_of(relay)
    statements = []
    run = process.database.run_autocommit
    process.database.run_autocommit = lambda name, work: statements.append(name) or run(name, work)
    process.database.run = None
    check_at("09:31", relay)
    process.recurring._tick()
    del process.database.run
    assert statements == ["recurring"]


@ON_ONE_DATABASE
def test_a_relay_without_schedules_has_no_job_and_reads_nothing(make_relay, engine, monkeypatch):
    reads = []
    monkeypatch.setattr(RecurringStore, "read", lambda *arguments: reads.append(arguments))
    relay = make_relay(engine)
    relay.run_once()
    relay.beat()
    assert "recurring" not in relay.health().loops
    assert reads == []


@ON_ONE_DATABASE
def test_the_page_describes_a_schedule_and_retires_a_removed_one(declare, check_at, admin, engine):
    relay = declare("0 4 * * *", timezone="Asia/Seoul")
    check_at("09:30", relay)
    check_at("19:00", relay)
    assert "no running process declares it" in admin.get("/scheduled").text
    relay.beat()
    page = admin.get("/scheduled").text
    for expected in ("At 04:00 every day", "Asia/Seoul", "2020-01-01 19:00:00", "2020-01-02 19:00:00"):
        assert expected in page
    assert "Asia/Seoul" not in admin.get("/scheduled?q=room:B").text
    form = {"channel": "room:A", "type": "reset"}
    assert admin.post("/scheduled/retire", form).status == 409
    execute(engine, "DELETE FROM zzol_relay_instance")
    admin.post("/scheduled/retire", form)
    assert "Asia/Seoul" not in admin.get("/scheduled").text


@ON_ONE_DATABASE
def test_the_error_for_a_repeated_timer_id_advises_neither_a_new_id_nor_a_reply(make_relay, engine):
    relay = make_relay(engine, start=False)
    event = Event("room:A", "reward", event_id=uuid.uuid5(uuid.NAMESPACE_URL, "reward/2030-01-31"))
    with Session(engine) as session, session.begin():
        relay.record(session, event, at=timedelta(hours=1))
        with pytest.raises(InvalidEventError, match=r"recurring\(\)") as caught:
            relay.record(session, event, at=timedelta(hours=1))
    assert "repl" not in str(caught.value)
    assert "new id" not in str(caught.value).lower()
