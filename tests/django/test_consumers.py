"""A handler that uses Django's ORM changes the database once for each event."""

# ruff: noqa: F811

import functools
import threading
from collections import Counter
from contextlib import suppress

import pytest
from django import db
from django.db import connection, transaction
from django.db.models import F
from sqlalchemy import text

from tests.django.consumer_setup import OUTBOX, _quick, names, start  # noqa: F401 - a fixture
from tests.django.project import settings as project_settings
from tests.django.project.shop.models import Order
from tests.support.consumers import add_entry, add_numbers, add_replays, group_is_done, hold, inbox
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE, change_user, create_user
from tests.support.network import network  # noqa: F401 - a fixture
from tests.support.outbox import column, execute
from tests.support.streams import entries
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, DeadLetterFilter, RejectedError, UnknownStreamError
from zzol_relay.django import consumer, get_relay, record
from zzol_relay.telemetry import ConsumerFailed, ConsumerHandled

ALL = [str(number) for number in range(1, 6)]


@pytest.fixture
def handle_five(project, redis_client, engine):
    """Handles five events in one batch. ``step`` runs at the end of the third, the first time.

    Checks that each has left one row, and from the third on one event and one callback. So the first three share a
    transaction. Returns the calls and the failures.
    """

    def run(step, done=ALL, **settings):
        project(**OUTBOX | settings)
        calls, called_back = Counter(), []

        def handler(event):
            calls[event.data] += 1
            Order.objects.create(name=event.data)
            if event.data >= 3:
                record("room:A", "billed", str(event.data))
                transaction.on_commit(lambda: called_back.append(str(event.data)))
            return step() if event.data == 3 and calls[3] == 1 else None

        add_numbers(redis_client, "A", range(1, 6))
        relay = start(handler, own_transaction=False, on_replay="apply")
        wait_until(lambda: group_is_done(redis_client), timeout=30)
        announced = [name for name in done if name >= "3"]
        assert (names(engine), called_back) == (done, announced)
        # This process has no poller.
        wait_until(lambda: len(entries(redis_client)) >= len(announced))
        assert [entry.data for entry in entries(redis_client)] == announced
        return calls, relay.facts.of(ConsumerFailed)

    return run


def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)


def fail():
    raise ValueError("on purpose")


def catch_an_error_without_a_savepoint():
    with suppress(db.IntegrityError):
        Order.objects.create(name="1")


def leave_a_block_open():
    transaction.atomic().__enter__()


def fail_in_a_block_that_stays_open():
    def rows():
        with transaction.atomic():
            yield Order.objects.create(name="in the block")

    unfinished = rows()
    next(unfinished)
    fail()


async def forget_to_await():
    """A decorator without ``wraps`` hides that a handler is async."""


def lose_the_connection():
    with suppress(db.Error):
        sql("KILL CONNECTION_ID()")
    with suppress(db.Error):
        sql("SELECT 1")


def lose_the_connection_and_fail():
    lose_the_connection()
    sql("SELECT 1")


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize(
    "step",
    [
        fail, catch_an_error_without_a_savepoint, transaction.commit, lambda: transaction.set_rollback(True),
        leave_a_block_open, fail_in_a_block_that_stays_open, forget_to_await,
    ],
    ids=["raises", "caught error", "commit()", "set_rollback", "open block", "raises in open block", "coroutine"],
)  # fmt: skip
def test_a_handler_that_fails_is_undone_alone(handle_five, step):
    calls, failed = handle_five(step)
    assert (calls, len(failed)) == ({1: 1, 2: 1, 3: 2, 4: 1, 5: 1}, 1)


@pytest.mark.extended
@ON_MYSQLDB_TOO
@pytest.mark.parametrize(
    "step",
    [lose_the_connection, lose_the_connection_and_fail, db.close_old_connections, lambda: sql("ROLLBACK")],
    ids=["lost and caught", "lost", "closed", "ROLLBACK"],
)
def test_a_transaction_that_ends_under_the_handler_runs_again_and_costs_no_attempt(handle_five, engine, step):
    calls, failed = handle_five(step, max_attempts=1)
    assert (calls[1], failed, inbox(engine)) == (2, [], {"applied": 5})


@pytest.mark.extended
@pytest.mark.parametrize("how", ["raised", "caught", "caught around a savepoint"])
def test_a_deadlock_costs_no_attempt(handle_five, engine, how):
    execute(engine, "CREATE TABLE hot (id INT PRIMARY KEY, number INT)")
    execute(engine, "INSERT INTO hot VALUES " + ", ".join(f"({n}, 0)" for n in range(200)))
    codes = []

    def lose_a_deadlock():
        sql("UPDATE hot SET number = 1 WHERE id = 0")
        # The other transaction has changed more rows, so the server rolls back that of the handler.
        with engine.connect().execution_options(isolation_level="READ COMMITTED") as other:
            other.execute(text("UPDATE hot SET number = 2 WHERE id >= 1"))
            waits = threading.Thread(target=other.execute, args=(text("UPDATE hot SET number = 2 WHERE id = 0"),))
            waits.start()
            try:
                sql("UPDATE hot SET number = 1 WHERE id = 1")
            finally:
                waits.join()

    def step():
        try:
            (transaction.atomic(lose_a_deadlock) if "savepoint" in how else lose_a_deadlock)()
        except db.OperationalError as error:
            codes.append(error.args[0])
            if how == "raised":
                raise

    _, failed = handle_five(step, max_attempts=1)
    assert (codes, failed) == ([1213], [])


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize(("code", "failures"), [(1205, 0), (1290, 0), (1146, 0), (1644, 1)])
def test_errors_of_django_mean_what_those_of_sqlalchemy_do(handle_five, code, failures):
    _, failed = handle_five(lambda: sql(f"SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = {code}"))
    assert len(failed) == failures


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_statement_that_commits_is_refused(handle_five):
    _, (failed,) = handle_five(lambda: sql("CREATE TABLE made (id INT)"))
    assert "this CREATE statement" in failed.error


@ON_ONE_DATABASE
def test_a_hidden_commit_applies_nothing_twice(handle_five, caplog):
    calls, failed = handle_five(lambda: [sql("PREPARE hidden FROM 'COMMIT'"), sql("EXECUTE hidden")])
    assert (set(calls.values()), failed) == ({1}, [])
    assert "ran a statement that commits" in caplog.text


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_callback_that_fails_harms_no_event_and_no_other_callback(handle_five, caplog):
    calls, failed = handle_five(lambda: transaction.on_commit(functools.partial(fail)))
    assert (set(calls.values()), failed) == ({1}, [])
    assert "a handler's on_commit callback failed" in caplog.text


@pytest.mark.extended
@pytest.mark.regular
@ON_ONE_DATABASE
def test_a_rejected_event_leaves_nothing(handle_five, engine):
    def reject():
        raise RejectedError("no")

    handle_five(reject, done=["1", "2", "4", "5"])
    assert inbox(engine) == {"applied": 4, "rejected": 1}


@ON_MYSQLDB_TOO
def test_a_dead_letter_is_applied_once_when_it_is_replayed(handle_five, engine):
    handle_five(fail, done=["1", "2", "4", "5"], max_attempts=1)
    relay = get_relay()
    (dead,) = relay.consumer_dead_letters.list()
    assert dead.last_error == "ValueError: on purpose"
    relay.consumer_dead_letters.replay([dead.id])
    wait_until(lambda: inbox(engine) == {"applied": 5})
    assert names(engine) == ["1", "2", "4", "5", "3"]


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize(
    "differences", [{}, {"AUTOCOMMIT": False}, {"OPTIONS": {"isolation_level": "repeatable read"}}], ids=str
)
def test_connections_are_kept_replaced_and_closed(
    project, configure, default_database, engine, redis_client, differences
):
    configure({"default": default_database | differences}, OUTBOX | {"consumer_concurrency": 1})
    execute(engine, "INSERT INTO shop_order VALUES (1, 'sum', 0), (2, 'other', 0)")
    used = []

    def handler(event):
        before = Order.objects.get(id=2).total
        execute(engine, "UPDATE shop_order SET total = total + 1 WHERE id = 2")
        assert Order.objects.get(id=2).total == before + 1, "not READ COMMITTED"
        Order.objects.filter(id=1).update(total=F("total") + event.data)
        used.append(connection.connection.thread_id())

    def send(number):
        add_entry(redis_client, "A", number, sequence=number, id=f"00000000-0000-0000-0000-{number:012}")
        wait_until(lambda: group_is_done(redis_client))

    relay = start(handler)
    for number in (1, 2, 2, 3, 1):
        send(number)
    # One thread for transactions, and one for replays.
    assert len(set(used)) <= 2
    for number in set(used):
        execute(engine, f"KILL {number}")
    send(4)
    assert column(engine, "SELECT total FROM shop_order WHERE id = 1") == [10]
    assert relay.facts.of(ConsumerFailed) == []
    relay.stop()
    wait_until(lambda: used[-1] not in column(engine, "SELECT id FROM information_schema.processlist"))


@pytest.mark.extended
@ON_MYSQLDB_TOO
def test_a_held_channel_lets_others_pass(project, redis_client, engine):
    project(**OUTBOX | {"max_attempts": 1, "consumer_concurrency": 1})
    with engine.connect().execution_options(isolation_level="READ COMMITTED") as vanished:
        hold(vanished, "B")
        for channel in "ABC":
            add_numbers(redis_client, channel, [1])
        relay = start(lambda event: Order.objects.create(name=event.key))
        wait_until(lambda: names(engine) == ["A", "C"])
    wait_until(lambda: group_is_done(redis_client))
    assert (names(engine), relay.facts.of(ConsumerFailed)) == (["A", "C", "B"], [])


@ON_ONE_DATABASE
@ON_MYSQLDB_TOO
@pytest.mark.extended
def test_a_nat_forgets_the_connections(project, network, redis_client, engine):
    project(**OUTBOX | {"max_attempts": 1, "consumer_concurrency": 1, "database_timeout": 2.0})
    relay = start(lambda event: Order.objects.create(name=event.data))
    add_numbers(redis_client, "A", [1])
    relay.facts.wait_for(ConsumerHandled)
    network.forget_connections(engine.url.port)
    add_numbers(redis_client, "B", [2])
    wait_until(lambda: group_is_done(redis_client))
    assert (names(engine), relay.facts.of(ConsumerFailed)) == (["1", "2"], [])


@pytest.mark.extended
def test_an_orm_handler_works_on_sqlite(configure, sqlite_engine, redis_client):
    configure({"default": project_settings.database(sqlite_engine.url)}, OUTBOX)
    with connection.schema_editor() as editor:
        editor.create_model(Order)
    calls = Counter()

    def handler(event):
        calls[event.data] += 1
        Order.objects.create(name=event.data)
        assert calls[3] != 1

    add_numbers(redis_client, "A", range(1, 6))
    start(handler)
    wait_until(lambda: group_is_done(redis_client))
    assert names(sqlite_engine) == ALL


@pytest.mark.extended
def test_a_consumer_ignores_other_types_on_sqlite(configure, sqlite_engine, redis_client):
    """That reads the announcements' dates on Django's connection, whose driver converts them."""
    configure({"default": project_settings.database(sqlite_engine.url)}, OUTBOX)
    calls = []
    add_entry(redis_client, "A", 1, sequence=1, type="order.viewed")
    add_entry(redis_client, "A", 2, sequence=2)
    relay = start(lambda event: calls.append(event.data), types=["order.paid"])
    wait_until(lambda: group_is_done(redis_client) or relay.facts.of(ConsumerFailed))
    assert (calls, relay.facts.of(ConsumerFailed)) == ([2], [])


@pytest.mark.extended
def test_mistakes_are_refused_when_the_consumer_is_declared(configure, sqlite_url):
    configure({"default": project_settings.database(sqlite_url)}, OUTBOX)

    async def awaited(event): ...

    class Awaited:
        async def __call__(self, event): ...

    class Yielding:
        def __call__(self, event):
            yield

    for handler, advice in [
        (awaited, "plain def"),
        (functools.partial(Awaited()), "plain def"),
        (transaction.atomic(awaited), "plain def"),
        (lambda event: (yield), "yield"),
        (Yielding(), "yield"),
        (lambda session, event: None, "def handle\\(event\\)"),
    ]:
        with pytest.raises(ConfigurationError, match=advice):
            consumer("billing", stream="orders")(handler)
    with pytest.raises(ConfigurationError, match='"groups": True'):
        consumer("billing", stream="room")(print)
    with pytest.raises(UnknownStreamError):
        consumer("billing", stream="order")(print)
    with pytest.raises(ConfigurationError, match="cannot interrupt a thread"):
        consumer("billing", stream="orders", timeout=5)(lambda event: None)
    consumer("billing", stream="orders")(lambda event: None)
    with pytest.raises(ConfigurationError, match="twice"):
        consumer("billing", stream="orders")(lambda event: None)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_linger_reaches_the_consumer(project):
    project(**OUTBOX)
    relay = start(lambda event: None, linger=0.025)
    assert relay._process.consumers.declared["billing"].linger == 0.025


@pytest.mark.extended
@pytest.mark.parametrize(("unknown", "handled"), [("ack", ["B1"]), ("leave", ["B1"])])
def test_a_replay_obeys_the_declaration(unknown, handled, project, engine):
    def handler(event):
        Order.objects.create(name=f"{event.key}{event.data}")

    project(**OUTBOX)
    add_replays(engine, [("A", 1)], schemaversion="2")
    add_replays(engine, [("A", 3), ("A", 2), ("B", 1)])
    start(handler, versions={"order.paid": 1}, unknown=unknown, on_replay="decline")
    wait_until(lambda: "B1" in names(engine))
    assert names(engine) == handled


@pytest.mark.extended
@ON_MYSQLDB_TOO
def test_a_consumer_continues_when_its_privileges_return(project, configure, engine, redis_client, caplog):
    url = create_user(engine)
    user = f"'{url.username}'@'127.0.0.1'"
    configure({"default": project_settings.database(url)}, OUTBOX)
    start(lambda event: Order.objects.create(name=event.data), max_attempts=1)
    add_numbers(redis_client, "A", [1])
    wait_until(lambda: names(engine))

    execute(engine, f"REVOKE INSERT, UPDATE ON `{url.database}`.* FROM {user}")
    change_user(engine, url, "ACCOUNT UNLOCK")
    add_numbers(redis_client, "A", range(2, 6))
    wait_until(lambda: "could not record a failed attempt" in caplog.text)

    execute(engine, f"GRANT INSERT, UPDATE ON `{url.database}`.* TO {user}")
    wait_until(lambda: names(engine) == ALL)


def test_a_consumer_has_its_own_delays_and_compensates(project, redis_client, engine):
    project(**OUTBOX)
    with pytest.raises(ConfigurationError, match="on_give_up must take the event and the error"):
        consumer("billing", stream="orders", on_give_up=lambda event: None, compensates=True)(lambda event: None)

    def refund(event, error):
        Order.objects.create(name=f"refund {event.data}")

    def handler(event):
        Order.objects.create(name="rolled back")
        fail()

    add_numbers(redis_client, "A", [1])
    relay = start(handler, max_attempts=2, retry_delay="1h", retry_delay_max="2h", on_give_up=refund, compensates=True)
    relay.facts.wait_for(ConsumerFailed)
    waits = "SELECT TIMESTAMPDIFF(MINUTE, last_at, next_at) FROM zzol_relay_failure"
    assert column(engine, waits)[0] >= 30
    relay.retries.retry(DeadLetterFilter())
    wait_until(lambda: group_is_done(redis_client))
    assert column(engine, "SELECT status FROM zzol_inbox_dead_letter") == ["COMPENSATED"]
    assert names(engine) == ["refund 1"]
