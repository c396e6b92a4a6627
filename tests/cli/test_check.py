"""``zzol-relay check`` finds what is wrong with real servers and changes nothing."""

import re
import time
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from sqlalchemy import Engine, create_engine, make_url
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import NullPool

from tests.cli.check_command import bad, check, found, unchecked
from tests.support.cli import run_cli
from tests.support.databases import create_user
from tests.support.outbox import column, execute
from zzol_relay import BrokerUnavailableError, migrate
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.embedded import DatabaseServer, RedisServer, free_port
from zzol_relay.operations.diagnosis.neighbours import Neighbours
from zzol_relay.operations.redis.diagnostics import Inspector


@pytest.fixture
def durable_redis() -> Iterator[RedisServer]:
    with RedisServer(config={"appendonly": "yes"}) as server:
        yield server


@pytest.fixture
def migrated(database_url: str) -> str:
    migrate(database_url)
    return database_url


def test_good_servers_pass_and_do_not_change(engine, migrated, durable_redis, database_server):
    answer = check(migrated, durable_redis.url)
    assert (bad(answer), unchecked(answer)) == ({}, set()), answer.out
    assert (answer.code, answer.err) == (0, "")
    product = "MariaDB" if database_server.kind == "mariadb" else "MySQL"
    assert found(answer, "database version").startswith(f"{product} ")
    assert re.match(r"(Redis|Valkey) \d", found(answer, "redis version"))
    assert found(answer, "persistence").startswith("AOF")

    for table in ("outbox_event", "outbox_channel", "relay_instance", "relay_audit"):
        assert column(engine, f"SELECT COUNT(*) FROM zzol_{table}") == [0]
    assert column(engine, "SELECT name FROM zzol_relay_duty") == ["deployment"], "migrate has written it"
    with redis.Redis.from_url(durable_redis.url, decode_responses=True) as client:
        left: Any = client.keys()
        assert left in ([], ["zzol:{zzol-check:0}:probe"])
        assert all(client.pttl(key) in (-2, *range(1001)) for key in left), "it is gone within a second"


@pytest.mark.extended
def test_unreachable_servers_fail_and_passwords_stay_hidden(migrated, redis_server):
    url = make_url(migrated).set(port=free_port(), password="s3cret")
    answer = check(url, f"redis://:s3cret@127.0.0.1:{free_port()}/0")
    assert answer.code == 1
    assert bad(answer) == {"database": "fail", "redis": "fail"}
    usual = {each["name"] for each in check(migrated, redis_server.url).json}
    assert unchecked(answer) == usual | {"old shards"}
    assert "Can't connect to MySQL server" in found(answer, "database")
    assert "s3cret" not in answer.out + answer.err
    # A wrong password, because MySQL 8.4 picks its answer for an unknown user at random.
    nobody = make_url(migrated).set(password="s3cret")
    assert "Access denied for user" in found(check(nobody, redis_server.url), "database")
    urls = {"ZZOL_DATABASE_URL": nobody.render_as_string(hide_password=False), "ZZOL_REDIS_URL": redis_server.url}
    answer = run_cli("status", **urls)
    assert (answer.code, "Access denied for user" in answer.err, "s3cret" in answer.err) == (3, True, False)


@pytest.mark.extended
def test_without_the_right_to_read_the_database_fails(engine, migrated, durable_redis):
    """The revision of the schema cannot be read either."""
    answer = check(create_user(engine, "INSERT, UPDATE, DELETE"), durable_redis.url)
    assert (answer.code, bad(answer)) == (1, {"database": "fail"})
    assert "SELECT command denied" in found(answer, "database")


@pytest.mark.extended
def test_the_needed_privileges_depend_on_the_role(engine, migrated, durable_redis):
    """An operator deletes only pauses and needs no XREAD, and an application does not need PING."""
    with redis.Redis.from_url(durable_redis.url) as client:
        allowed = ["+@read", "+@write", "+@scripting", "+info", "+time", "+config|get", "-xread", "-ping"]
        client.acl_setuser("relay", enabled=True, passwords=["+pw"], keys=["zzol:*"], commands=allowed)
    urls = create_user(engine, "SELECT, INSERT, UPDATE"), durable_redis.url.replace("redis://", "redis://relay:pw@")
    denied = {}
    for role in ("app", "worker", "operator"):
        answer = check(*urls, "--role", role)
        denied[role] = (found(answer, "privileges").split(" | ")[0], found(answer, "redis commands").split(" | ")[0])
    tables = (
        "inbox_checkpoint", "inbox_dead_letter", "inbox_event", "outbox_event", "outbox_scheduled", "outbox_undone",
        "relay_audit", "relay_block", "relay_failure", "relay_instance", "relay_job", "relay_job_item",
    )  # fmt: skip
    deletes = "denied: " + ", ".join(f"DELETE on zzol_{table}" for table in tables)
    assert denied == {
        "app": (deletes, "denied: XREAD"),
        "worker": (deletes, "denied: XREAD, PING"),
        "operator": ("denied: DELETE on zzol_relay_logout, DELETE on zzol_relay_pause", "denied: PING"),
    }
    assert check(*urls, "--role", "somebody").code == 2


@pytest.mark.extended
def test_a_read_only_database_fails(engine, migrated, durable_redis):
    """For an administrator, who could write all the same, and for an ordinary user."""
    ordinary = create_user(engine, "SELECT, INSERT, UPDATE, DELETE")
    execute(engine, "SET GLOBAL read_only = 1")
    try:
        for url in (migrated, ordinary):
            answer = check(url, durable_redis.url)
            assert (bad(answer), unchecked(answer)) == ({"database role": "fail"}, {"procedures"})
    finally:
        execute(engine, "SET GLOBAL read_only = 0")


def test_a_statement_based_binary_log_fails(durable_redis):
    """InnoDB then refuses writes at READ COMMITTED, so no worker can claim an event."""
    with DatabaseServer(
        kind="mariadb", options=["log-bin=binlog", "binlog-format=STATEMENT", "sync-binlog=1"]
    ) as server:
        engine = create_engine(server.url, poolclass=NullPool)
        with pytest.raises(DBAPIError, match="BINLOG_FORMAT = STATEMENT"):
            migrate(server.url)
        execute(engine, "SET GLOBAL binlog_format = 'ROW'")
        migrate(server.url)
        assert bad(check(server.url, durable_redis.url)) == {}
        execute(engine, "SET GLOBAL binlog_format = 'STATEMENT'")
        answer = check(server.url, durable_redis.url)
        assert answer.code == 1
        assert bad(answer) == {"binary log": "fail"}
        assert found(answer, "binary log").startswith("STATEMENT | SET GLOBAL binlog_format = 'ROW'")


@pytest.fixture
def sqlite(sqlite_url: str) -> str:
    migrate(sqlite_url)
    return sqlite_url


@pytest.mark.extended
def test_a_redis_that_evicts_is_full_or_is_a_replica_fails(sqlite, redis_server, redis_client):
    redis_client.config_set("maxmemory-policy", "allkeys-lru")
    redis_client.replicaof("127.0.0.1", 1)
    answer = check(sqlite, redis_server.url)
    redis_client.replicaof("NO", "ONE")
    problems = bad(answer)
    assert answer.code == 1
    assert problems["eviction"] == problems["redis role"] == problems["redis commands"] == "fail"
    assert "READONLY" in found(answer, "redis commands") or "read only" in found(answer, "redis commands")
    redis_client.config_set("maxmemory", "1")
    assert bad(check(sqlite, redis_server.url))["redis commands"] == "fail"


@pytest.mark.extended
def test_missing_redis_privileges_are_named(sqlite, redis_server, redis_client):
    url = redis_server.url.replace("redis://", "redis://relay:pw@")
    allowed = ["+@read", "+@write", "+@scripting", "+info", "+time", "+ping", "-xadd", "-set"]
    redis_client.acl_setuser("relay", enabled=True, passwords=["+pw"], keys=["zzol:*"], commands=allowed)
    answer = check(sqlite, url)
    assert bad(answer) == {"database version": "warn", "persistence": "warn", "redis commands": "fail"}
    assert found(answer, "redis commands").startswith("denied: SET, XADD")
    assert "report whether RDB is on" in found(answer, "persistence"), "CONFIG is not needed"
    redis_client.acl_setuser("relay", enabled=True, commands=["+xadd", "+set", "-evalsha"])
    assert bad(check(sqlite, url))["publish script"] == "fail"
    redis_client.acl_setuser("relay", enabled=True, commands=["+evalsha"])
    assert check(sqlite, url).code == 0
    assert bad(check(sqlite, url, ZZOL_KEY_PREFIX="other"))["redis commands"] == "fail"


@pytest.mark.extended
def test_a_search_that_is_not_allowed_is_not_called_ok(sqlite, redis_server, redis_client):
    redis_client.acl_setuser("relay", enabled=True, passwords=["+pw"], keys=["*"], commands=["+@all", "-scan"])
    answer = check(sqlite, redis_server.url.replace("redis://", "redis://relay:pw@"))
    assert (answer.code, unchecked(answer)) == (0, {"formats", "old shards"}), answer.out


@pytest.mark.extended
@pytest.mark.parametrize(
    ("reader", "method", "lines"),
    [
        (
            Inspector,
            "read_state",
            {"formats", "old shards", "stream keys", "shared streams", "settings", "waiting events"},
        ),
        (Neighbours, "find", {"shared streams"}),
    ],
)
def test_a_server_that_fails_during_the_check_leaves_no_line_out(
    reader, method, lines, sqlite, redis_server, monkeypatch
):
    def fail(*args, **options):
        raise BrokerUnavailableError("it has gone")

    monkeypatch.setattr(reader, method, fail)
    answer = check(sqlite, redis_server.url)
    assert (answer.code, unchecked(answer)) == (0, lines), answer.out
    assert all("it has gone" in found(answer, name) for name in lines)


@pytest.mark.extended
def test_a_long_timeout_applies_to_check_and_status(sqlite, redis_server, monkeypatch):
    long_timeouts = {"ZZOL_REDIS_TIMEOUT": "600"}
    look = Inspector.read_state

    def slowly(*args, **options):
        time.sleep(0.2)
        return look(*args, **options)

    monkeypatch.setattr(Inspector, "read_state", slowly)
    monkeypatch.setattr("zzol_relay.operations.sampler._TIMEOUT_SECONDS", 0.05)
    answer = check(sqlite, redis_server.url, **long_timeouts)
    assert unchecked(answer) == set(), answer.out
    status = run_cli("status", "--health", ZZOL_DATABASE_URL=sqlite, ZZOL_REDIS_URL=redis_server.url, **long_timeouts)
    assert "no answer" not in status.out + status.err


@pytest.mark.extended
def test_a_proxy_that_changes_the_isolation_level_is_noticed(migrated, durable_redis, monkeypatch):
    make_engine = Database._mysql_engine

    def reset(self: Database, *arguments: Any) -> Engine:
        return create_engine(make_engine(self, *arguments).url, poolclass=NullPool, isolation_level="REPEATABLE READ")

    monkeypatch.setattr(Database, "_mysql_engine", reset)
    assert bad(check(migrated, durable_redis.url)) == {"isolation": "fail"}
