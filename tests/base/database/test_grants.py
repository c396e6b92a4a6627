"""The privileges in docs/reference/grants.md are sufficient, and the relay uses each of them.

Each test creates a user with the statements of that page, and does all that the user's role does. Meanwhile it reads
which statements and commands the user sends.
"""

import asyncio
import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import redis
from sqlalchemy import Engine, create_engine, event
from sqlalchemy.pool import NullPool

from tests.support.backups import undone
from tests.support.cli import run_cli
from tests.support.consumers import KEY as ORDERS_KEY
from tests.support.consumers import ORDERS, add_entry
from tests.support.dashboard import PASSWORD, Visitor, served
from tests.support.grants import acl, create_user, sql_statements
from tests.support.hub import serving
from tests.support.outbox import KEY, STREAMS, add_consumer_dead_letter, column, execute, record
from tests.support.telemetry_recorder import TelemetryRecorder
from tests.support.undone import add_undone
from tests.support.waiting import until, wait_until
from zzol_relay import ConfigurationError, DeadLetterFilter, Relay, Stream, migrate
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.connections.own.one_trip import in_one_trip
from zzol_relay.base.database.migrate import head_revision
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.requirements.privileges import NEEDS, Role
from zzol_relay.hub import Rules
from zzol_relay.operations.sql.grants import refusal_for_grants
from zzol_relay.telemetry import ConsumerDeadLettered, DataLossDetected, DeadLettered, Restored

SERVERS = pytest.mark.parametrize(
    ("_database_kind", "redis_kind"),
    [("mariadb", "redis"), pytest.param("maria11", "valkey", marks=pytest.mark.third_server), ("mysql", "redis8")],
    indirect=True,
    scope="session",
)

OLD_ROWS = """
    INSERT INTO zzol_relay_audit (at, actor, action, affected, detail) VALUES ('2020-01-01', 'ann', 'replay', 1, '{}');
    INSERT INTO zzol_relay_instance (instance_id, name, version, role, circuit, counters, started_at, beat_at)
        VALUES ('0123456789abcdef', 'gone', '1', 'app', 'closed', '{}', '2020-01-01', '2020-01-01');
    INSERT INTO zzol_inbox_event (consumer, event_id, channel, outcome, processed_at)
        VALUES ('c', '0123456789abcdef', 's', 'applied', '2020-01-01');
    INSERT INTO zzol_inbox_checkpoint (consumer, channel, last_sequence, updated_at)
        VALUES ('c', 's:A', 1, '2020-01-01');
    INSERT INTO zzol_outbox_undone (event_id, stream_key, entry_id, channel, event_type, schema_version, payload,
            occurred_at, status, found_at, updated_at)
        VALUES ('fedcba9876543210', 'k', '1-0', 's', 't', 1, '1', NOW(), 'DISCARDED', '2020-01-01', '2020-01-01');
    INSERT INTO zzol_relay_block (id, user_id, channel, changed_at, kept_until)
        VALUES ('0123456789abcdef', 'lifted', '', '2020-01-01', '2020-01-01');
    INSERT INTO zzol_relay_job (id, action, actor, moved, state, error, stop_requested_by, started_at, active_at)
        VALUES ('old', 'discard', 'ann', 1, 'done', '', '', '2020-01-01', '2020-01-01');
    INSERT INTO zzol_relay_job_item (job_id, position, letters, consumer, event_type, cause, outcome, reason,
            other_actor, created_at)
        VALUES ('old', 0, 1, '', 't', '', 'discarded', '', '', '2020-01-01');
    UPDATE zzol_outbox_event SET status = 'PUBLISHED', due_at = '2020-01-01' WHERE sequence = 1;
    UPDATE zzol_outbox_event SET status = 'IN_PROGRESS', due_at = '2020-01-01' WHERE sequence = 2
"""
"""For the cleanup: old rows. For the recovery: an event whose worker has died."""
IS_REPAIRED = "channel = 'room:lost' AND status = 'PUBLISHED' AND former_entry_ids IS NOT NULL"
GROUPS = "SELECT group_names FROM zzol_relay_shard"
FAILURE = """
    INSERT INTO zzol_relay_failure (event_id, consumer, stream_key, channel, event_type, status, attempts,
        attempt_times, last_error, location, traceback, first_at, last_at, next_at)
    VALUES ('0123456789abcdef', 'c', 'k', 's:A', 't', 'RETRYING', 1, '', 'no', '', '', :at, :at, :at)
"""


@pytest.mark.parametrize("role", NEEDS)
def test_the_page_lists_the_privileges_that_check_tests(role):
    granted = {}
    for line in sql_statements(role)[1:]:
        (privileges, table), *_ = re.findall(r"GRANT (.+) ON `game`\.`zzol_(\w+)` TO", line)
        columns = re.findall(r"(\w+)(?: \(([^)]*)\))?(?:, |$)", privileges)
        granted[table] = {privilege: tuple(filter(None, names.split(", "))) for privilege, names in columns}
    needed = {table: needs for table, needs in NEEDS[role].tables.items() if needs}
    assert granted == {**needed, "alembic_version": {"SELECT": ()}}
    assert {rule[1:] for rule in acl(role) if rule[0] == "+"} == NEEDS[role].commands


class User:
    """A user with the privileges of a role, and what this user has sent to both servers."""

    def __init__(self, role: Role, admin: Engine, client: redis.Redis, redis_url: str, monitor: Any) -> None:
        self._needs = NEEDS[role]
        self._client = client
        self._monitor = monitor
        self.url = create_user(admin, role)
        self.engine = create_engine(self.url, poolclass=NullPool)
        client.execute_command("ACL", "SETUSER", role, *acl(role))
        self.redis_url = redis_url.replace("redis://", f"redis://{role}:change-me@")
        self._statements: set[str] = set()
        self._commands: set[str] = set()

    def listen(self, connection: Any, cursor: Any, statement: str, *rest: Any) -> None:
        """Remember the user's statements, up to their conditions."""
        if connection.engine.url == self.url:
            statement = statement.replace(f"{self.url.database}.", "")
            self._statements.add(" ".join(statement.split()).partition(" WHERE ")[0])

    def unused(self) -> set[str]:
        """The privileges that the user has not needed yet."""
        ours = str(self._client.client_info()["addr"]).rpartition(":")[2]
        while self._monitor.connection.can_read(0):
            sent = self._monitor.next_command()
            if sent["client_port"] != ours:
                words = sent["command"].lower().split(" ")
                self._commands |= {words[0], "|".join(words[:2])}
        # A copy, because the relay's threads add to it.
        statements = self._statements.copy()
        return set(self._needs.commands - self._commands) | {
            f"{privilege} {table} {column}"
            for table, privileges in self._needs.tables.items()
            for privilege, columns in privileges.items()
            for column in columns or ("",)
            if not any(re.search(USES[privilege].format(table, column), each) for each in statements)
        }

    def check(self, *later: str) -> None:
        """Wait until the user has needed each of its privileges, except for ``later``."""
        deadline = time.monotonic() + 15
        while (unused := self.unused() - FOR_CHECK.union(later)) and time.monotonic() < deadline:
            time.sleep(0.05)
        assert not unused, ", ".join(sorted(unused))


FOR_CHECK = frozenset({"info", "SELECT outbox_channel ", "SELECT outbox_stream ", "SELECT inbox_checkpoint "})
"""Some roles need these only for ``zzol-relay check``."""
USES = {
    "SELECT": r"FROM zzol_{0}\b",
    "INSERT": r"\bINSERT (IGNORE )?INTO zzol_{0}\b",
    "UPDATE": r"^UPDATE zzol_{0} .*SET .*\b{1} ?=|\bINSERT INTO zzol_{0} .* ON DUPLICATE KEY UPDATE",
    "DELETE": r"^DELETE (zzol_{0} )?FROM zzol_{0}\b",
}
"""For each privilege, the statements that need it on a table, or on one of its columns."""


@pytest.fixture
def producer(engine: Engine, relay_tables: Any, make_relay: Any) -> Relay:
    """It records events as an administrator, and publishes none."""
    migrate(engine)
    return make_relay(engine, STREAMS, mode="polling", start=False)


@pytest.fixture
def make_user(engine, producer, redis_server, redis_client, caplog, monkeypatch) -> Iterator[Any]:
    """``make_user(role) -> User``. At the end of the test, neither server may have refused anything."""
    made: list[User] = []

    def make(role: Role) -> User:
        user = User(role, engine, redis_client, redis_server.url, monitor)
        made.append(user)
        event.listen(Engine, "before_cursor_execute", user.listen)
        return user

    def listen_and_run(connection: Any, statements: Any) -> Any:
        for user in made:
            for each in statements:
                user.listen(connection, None, each.text)
        return in_one_trip(connection, statements)

    for module in ("base.database.connections.own.one_trip", "outbox.scheduled.sql.due_events"):
        monkeypatch.setattr(f"zzol_relay.{module}.in_one_trip", listen_and_run)
    with redis_client.monitor() as monitor:
        yield make
    for user in made:
        event.remove(Engine, "before_cursor_execute", user.listen)
        execute(engine, f"DROP USER '{user.url.username}'@'127.0.0.1'")
    refused: Any = redis_client.acl_log()
    assert {entry["object"] for entry in refused} <= {"client|setinfo", "config|get", "scan"}
    assert "denied" not in caplog.text


def prepare_work(engine: Engine, producer: Relay, client: redis.Redis) -> None:
    """Events that a worker publishes, gives up, recovers and deletes."""
    *_, poisoned = record(producer, engine, count=4)
    client.lpush(f"{KEY}:seen:{poisoned.event_id}", "of the wrong type")
    # Blocks that only Redis has: one that has ended, and an active one.
    copies = {'["old",""]': '0000000000001 1 ["old",""]\t1', '["joe",""]': '9000000000000 1 ["joe",""]\t1'}
    client.hset("zzol:{hubs}:blocks", mapping={"": "mark", **copies})
    client.zadd("zzol:{hubs}:blocks:ends", dict.fromkeys(copies.values(), 0))
    add_consumer_dead_letter(engine, 1, consumer="c", status="DONE", updated_at=datetime(2020, 1, 1))
    execute(engine, FAILURE, at="2020-01-01")
    for statement in OLD_ROWS.split(";"):
        execute(engine, statement)
    with producer.begin(engine) as connection:
        producer.record(connection, "room:old", "t", at=timedelta(0))
        connection.exec_driver_sql("UPDATE zzol_outbox_scheduled SET due_at = NULL, ended_at = '2020-01-01'")
        producer.record(connection, "room:due", "t", at=timedelta(0))
        producer.block(connection, "eve")
        producer.record(connection, "room:refused", "t", at=timedelta(0))
    take_id = "UPDATE zzol_outbox_scheduled SET event_id = :taken WHERE channel = 'room:refused'"
    execute(engine, take_id, taken=poisoned.event_id.bytes)


def lose_data(engine: Engine, producer: Relay, client: redis.Redis, facts: TelemetryRecorder) -> None:
    """Redis comes back with another epoch, and another program has written to the stream."""
    facts.wait_for(DeadLettered)
    client.hset(f"{KEY}:shard", "epoch", "another")
    client.xadd(KEY, {"id": "direct"})
    record(producer, engine)
    facts.wait_for(DataLossDetected)


def repair_and_restore(engine: Engine, producer: Relay, client: redis.Redis, facts: TelemetryRecorder) -> None:
    """Redis loses an event and a group that is reading. Then the database loses an event."""
    client.xgroup_create(KEY, "elsewhere", "0")
    client.xreadgroup("elsewhere", "one", {KEY: ">"}, count=1)
    wait_until(lambda: any(b"elsewhere" in (each or b"") for each in column(engine, GROUPS)))
    with producer.begin(engine) as connection:
        producer.record_now(connection, "room:lost", "t")
        # As if it was recorded before a change of shards.
        connection.exec_driver_sql(
            "UPDATE zzol_outbox_event SET stream_key = 'zzol:{room:7}' WHERE channel = 'room:lost'"
        )
    wait_until(
        lambda: column(engine, "SELECT id FROM zzol_outbox_event WHERE channel = 'room:lost' AND status = 'PUBLISHED'")
    )
    client.delete(*client.keys(f"{KEY}*"))
    facts.wait_for(Restored)
    wait_until(lambda: column(engine, f"SELECT id FROM zzol_outbox_event WHERE {IS_REPAIRED}"))
    for table in ("event", "channel"):
        execute(engine, f"DELETE FROM zzol_outbox_{table} WHERE channel = 'room:lost'")
    record(producer, engine, "lost")
    wait_until(lambda: undone(engine))


@SERVERS
def test_the_documented_privileges_fit_a_worker(make_user, engine, database, producer, make_relay, redis_client, facts):
    prepare_work(engine, producer, redis_client)
    LayoutStore(database).declare(STREAMS)
    user = make_user("worker")
    with make_relay(user.engine, [], redis_url=user.redis_url, start=False, max_attempts=2) as relay:
        relay.ping_redis()
        lose_data(engine, producer, redis_client, facts)
        repair_and_restore(engine, producer, redis_client, facts)
        # Stopping the relay would interrupt its cleanup, which ends with this table.
        wait_until(lambda: not column(engine, "SELECT id FROM zzol_relay_audit"))
    relay = make_relay(user.engine, [Stream("jobs")], redis_url=user.redis_url, start=False)
    relay.recurring("jobs:tick", "tick", cron="* * * * * *")
    with relay:
        wait_until(lambda: column(engine, "SELECT id FROM zzol_outbox_event WHERE channel = 'jobs:tick'"))
        user.check()


@pytest.mark.extended
@pytest.mark.regular
@SERVERS
async def test_the_documented_privileges_fit_an_application(
    make_user, engine, producer, make_relay, redis_client, facts, monkeypatch
):
    monkeypatch.setattr("zzol_relay.consumers.shard_reader._TRIM_INTERVAL_SECONDS", 0.2)
    prepare_work(engine, producer, redis_client)
    # A consumer that has died has read the first of two events.
    add_entry(redis_client, "A", 1)
    redis_client.xgroup_create(ORDERS_KEY, "billing", "0")
    redis_client.xreadgroup("billing", "dead", {ORDERS_KEY: ">"})
    redis_client.zadd(f"{ORDERS_KEY}:group:billing:members", {"dead": 0})
    add_entry(redis_client, "A", 2)
    user = make_user("app")
    relay = make_relay(
        user.engine, [*STREAMS, ORDERS], redis_url=user.redis_url, start=False, max_attempts=2, consumer_idle=0.05
    )

    @relay.consumer("billing", stream="orders")
    def handle(session: Any, event: Any) -> None:
        if event.data == 2:
            raise ValueError("refused")

    count = relay.projection("count", stream="room", state=int, apply=lambda count, entry: ((count or 0) + 1, None))

    async with relay:
        await relay.publish("room:A", "tap", 1)
        async with count:
            await count.publish("room:A", "tap", 2)
        async with serving(relay, presence=True, rules={"room": Rules(history=100)}) as server:
            peer = await server.peer("A")
            assert (await peer.ask("history", channel="room:A", limit=1))["publications"]
            await until(lambda: relay.clients.members("room:A"))
        record(relay, user.engine)
        await asyncio.to_thread(lose_data, engine, producer, redis_client, facts)
        await asyncio.to_thread(repair_and_restore, engine, producer, redis_client, facts)
        await asyncio.to_thread(facts.wait_for, ConsumerDeadLettered)
        with relay.begin(user.engine) as connection:
            relay.record(connection, "room:A", "t", at=timedelta(hours=1), name="turn")
        execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'PENDING' WHERE consumer = 'billing'")
        await asyncio.to_thread(user.check, "del", "zrem")
    user.check()


@pytest.mark.extended
@SERVERS
def test_the_documented_privileges_fit_an_operator(make_user, engine, producer, make_relay, redis_client):
    events = record(producer, engine, count=4, correlation_id="c")
    execute(engine, "UPDATE zzol_outbox_event SET status = IF(sequence < 3, 'DEAD_LETTER', 'PUBLISHED'),"
                    " stream_entry_id = '1-1'")  # fmt: skip
    add_consumer_dead_letter(engine, 1, consumer="c", updated_at=datetime(2020, 1, 1))
    # A replayed event fails again.
    execute(engine, FAILURE, at="2020-01-02")
    execute(engine, "INSERT INTO zzol_inbox_event (consumer, event_id, channel, outcome, processed_at)"
                    " VALUES ('c', '0123456789abcdef', 's:A', 'dead', '2020-01-01')")  # fmt: skip
    redis_client.lpush(f"{KEY}:seen:{events[2].event_id}", "of the wrong type")
    # A consumer has read an entry and not finished it.
    redis_client.xadd(KEY, {"id": "direct"})
    redis_client.xgroup_create(KEY, "billing", "0")
    redis_client.xreadgroup("billing", "one", {KEY: ">"})
    # A worker has left a loss to the operator.
    execute(engine, "INSERT INTO zzol_relay_shard (stream_key, epoch, lost_since, lost_at)"
                    " VALUES (:key, '', UTC_TIMESTAMP(), UTC_TIMESTAMP())", key=KEY)  # fmt: skip
    # A hub is alive. Without one, the dashboard does not count channels.
    redis_client.zadd("zzol:{hubs}", {"a-hub": 2**50})
    redis_client.zadd("zzol:{hubs}:layouts", {"room:1": 2**50})
    with producer.begin(engine) as connection:
        timer = producer.record(connection, "room:A", "t", at=timedelta(hours=1))
    user = make_user("operator")
    relay = make_relay(user.engine, [], redis_url=user.redis_url, start=False)
    relay.ping_redis()
    assert relay.dead_letters.replay([events[0].event_id]) == relay.dead_letters.discard([events[1].event_id]) == 1
    assert relay.consumer_dead_letters.replay(DeadLetterFilter(), out_of_order=True) == 1
    assert relay.retries.discard(DeadLetterFilter()) == 1
    add_undone(engine, 1)
    assert relay.undone_events.discard(DeadLetterFilter()) == 1
    assert relay.pauses.pause("all", reason="a test")
    assert relay.pauses.resume("all")
    execute(engine, "INSERT INTO zzol_relay_stream (name, shards, retention_ms, has_groups, durable_epoch)"
                    " VALUES ('room', 1, 0, 0, 'db-1')")  # fmt: skip
    env = {"ZZOL_DATABASE_URL": user.url.render_as_string(hide_password=False)}
    assert run_cli("database-restored", **env).out == "the stream room has a new epoch\n"
    assert run_cli("dead-letters", "stop", "--all", **env).out == "stopped 1\n"
    assert run_cli("dead-letters", "replay", "1", "--with-older", **env).code == 0
    assert run_cli("dead-letters", "discard", "--pending", "--all", "--consumers", "-y", **env).out == "discarded 1\n"
    done = relay.republish(datetime.now(UTC) - timedelta(hours=1), include_trimmed=True)
    assert (done.restored, done.failed) == (1, 1)
    assert relay.republish.dismiss()
    assert relay.events.history(events[3].event_id).entry == "present"
    assert len(relay.events.of_channel("room:A")) == len(relay.events.of_correlation("c")) == 4
    removed = make_relay(engine, start=False)
    removed.recurring("room:A", "reset", cron="@yearly")
    process_of(removed).recurring.run_once()
    assert run_cli("recurring", "retire", "room:A", "reset", **env).code == 0
    with served(relay.dashboard(password=PASSWORD)) as port:
        visitor = Visitor(port)
        visitor.log_in()
        assert visitor.get("/scheduled").status == 200
        assert visitor.post("/scheduled/cancel", {"id": str(timer.event_id)}).status == 303
        for page in ("/", "/dead-letters", "/consumer-dead-letters", "/audit", f"/events/{events[3].event_id}"):
            assert visitor.get(page).status == 200, page
        for page in ("/queued-replays", "/compensated", "/retries", "/audit?actor=ann"):
            assert visitor.get(page).status == 200, page
        assert visitor.get(f"/audit?event={events[0].event_id}").status == 200
        assert visitor.get("/websockets").status == 200
        assert visitor.post("/blocks/add", {"user": "eve", "duration": "1 day"}).status == 303
        assert visitor.get("/blocks").status == 200
        assert visitor.post("/logout", {}).status == 303
    # Only reshard needs it, and test_reshard.py runs that as this user.
    user.check("INSERT relay_shard ")


@pytest.mark.extended
@pytest.mark.parametrize("role", NEEDS)
def test_check_and_status(role, make_user):
    user = make_user(role)
    env = {"ZZOL_DATABASE_URL": user.url.render_as_string(hide_password=False), "ZZOL_REDIS_URL": user.redis_url}
    assert run_cli("check", "--role", role, **env).code == 0
    assert run_cli("status", **env).code == 0


@pytest.fixture
def url_of(engine, producer) -> Iterator[Any]:
    """``create_user``, for users that are dropped after the test."""
    made = []

    def make(role: str, **options: Any) -> Any:
        made.append(create_user(engine, role, **options))
        return made[-1]

    yield make
    for url in made:
        execute(engine, f"DROP USER '{url.username}'@'127.0.0.1'")


def run_grants(engine: Engine, refusal: str) -> None:
    for statement in re.findall("GRANT [^;]+", " ".join(refusal.split())):
        execute(engine, statement)


@pytest.mark.parametrize("role", ["app", "worker"])
def test_a_relay_refuses_to_start_until_the_printed_grants_are_run(role, url_of, engine, make_relay, make_engine):
    relay = make_relay(make_engine(url_of(role, without=("relay_block", "relay_job"))), STREAMS, start=False)
    with pytest.raises(
        ConfigurationError, match=r"GRANT SELECT, INSERT, UPDATE, DELETE ON .*zzol_relay_block"
    ) as error:
        relay.start()
    run_grants(engine, str(error.value))
    relay.start()
    wait_until(lambda: relay.health().ready)


def test_the_dashboard_command_prints_the_grants_that_it_lacks(url_of, engine, make_relay, make_engine):
    url = url_of("operator", without=("relay_logout", "relay_job_item"))
    answer = run_cli("dashboard", "--no-auth", "--port=0", ZZOL_DATABASE_URL=url.render_as_string(False))
    assert (answer.code != 0, "zzol_relay_logout" in answer.err) == (True, True)
    run_grants(engine, answer.err)
    assert refusal_for_grants(process_of(make_relay(make_engine(url), start=False)).database, "operator") == ""


@pytest.mark.extended
@pytest.mark.parametrize("case", ["allowed omissions", "read-only server", "another role", "web request", "revoked"])
def test_what_does_not_keep_a_relay_from_running(case, url_of, engine, make_relay, make_engine, request, caplog):
    without = {"allowed omissions": ("alembic", "zzol_inbox_", "relay_audit"), "web request": "relay_block"}
    url = url_of("operator" if case == "another role" else "app", without=without.get(case))
    if case == "read-only server":
        execute(engine, "SET GLOBAL read_only = ON")
        request.addfinalizer(lambda: execute(engine, "SET GLOBAL read_only = OFF"))
    relay = make_relay(make_engine(url), STREAMS, start=False)
    process_of(relay).start(may_wait=case == "web request")
    assert any("GRANT" in getattr(each, "fix", "") for each in caplog.records) == (case == "web request")
    if case == "revoked":
        execute(engine, f"REVOKE ALL ON zzol_relay_block FROM '{url.username}'@'127.0.0.1'")
        record(relay, engine)
        wait_until(lambda: column(engine, "SELECT status FROM zzol_outbox_event") == ["PUBLISHED"])
    assert process_of(relay).is_running()
    relay.stop()


def test_status_works_for_a_user_that_cannot_read_the_newer_tables(url_of, redis_server):
    url = url_of("operator", without=("relay_block", "relay_job", "relay_logout"))
    answer = run_cli("status", ZZOL_DATABASE_URL=url.render_as_string(False), ZZOL_REDIS_URL=redis_server.url)
    assert answer.code == 0, answer.err


def test_the_check_of_the_grants_gives_up_at_the_first_locked_table(engine, producer, make_relay):
    database = process_of(make_relay(engine, start=False, database_timeout=2)).database
    errors = []
    event.listen(database.engine, "handle_error", errors.append)
    with engine.connect() as dump:
        dump.exec_driver_sql("LOCK TABLES zzol_relay_block READ, zzol_relay_job READ")
        try:
            assert refusal_for_grants(database, "app") == ""
        finally:
            dump.exec_driver_sql("UNLOCK TABLES")
    assert len(errors) == 1


def test_a_connection_that_dies_in_the_pool_is_no_refusal(engine, producer, make_relay):
    database = process_of(make_relay(engine, start=False)).database

    def drop(*arguments: Any) -> None:
        # SQLAlchemy doesn't wrap the driver's errors in every step of a checkout.
        raise ConnectionResetError

    event.listen(database.engine, "checkout", drop)
    assert refusal_for_grants(database, "app") == ""


@pytest.mark.extended
def test_the_documented_privileges_allow_migrations(engine):
    url = create_user(engine, "migrate")
    address = url.render_as_string(hide_password=False)
    assert migrate(address)[-1] == head_revision()
    assert migrate(address) == ()
    execute(engine, f"DROP USER '{url.username}'@'127.0.0.1'")
