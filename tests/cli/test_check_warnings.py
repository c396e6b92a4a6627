"""``zzol-relay check`` warns of rules of the manual that a deployment breaks, and its exit code stays 0."""

import dataclasses
from contextlib import ExitStack

import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import OperationalError
from sqlalchemy.pool import NullPool

from tests.cli.check_command import bad, check, found
from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE, NotInstalledError, create_user
from tests.support.diagnosis import DATABASE, WELL, instance
from tests.support.outbox import execute, record
from tests.support.requirements import skip_or_fail
from zzol_relay import Settings, Stream, migrate
from zzol_relay.base.requirements.server_requirements import evaluate_database
from zzol_relay.operations.checks import missing_worker

NEW_LINES = {"log filters", "replication", "connections", "workers"}


def cautions(url, redis_server, **env):
    answer = check(url, redis_server.url, **env)
    assert answer.code == 0, answer.out
    assert set(bad(answer).values()) <= {"warn"}
    return {name: found(answer, name) for name in bad(answer) if name in NEW_LINES}


@pytest.mark.release
@pytest.mark.usefixtures("_database_kind")
@ON_MARIADB_11_TOO
def test_a_server_that_can_lose_or_refuse_commits(request, redis_server):
    """One server of its own for all cases, because filters and counters last until it ends."""
    try:
        server = request.getfixturevalue("_databases")._installed(request.getfixturevalue("_database_kind"))
    except NotInstalledError as error:
        skip_or_fail(str(error))
    is_mysql = server.kind == "mysql"
    source = "source" if is_mysql else "master"
    server._options += ["--log-bin=binlog", "--binlog-ignore-db=relay", f"--loose-rpl-semi-sync-{source}-timeout=1"]
    if is_mysql:
        server._options.append("--plugin-load-add=semisync_source.so")
    with server:
        engine = create_engine(server.url, poolclass=NullPool)
        ignored = server.create_database("relay")
        migrate(server.url)
        migrate(ignored)
        assert cautions(server.url, redis_server) == {}

        assert "excludes database relay" in cautions(ignored, redis_server)["log filters"]
        assert list(cautions(server.url, redis_server, ZZOL_SCHEMA="relay")) == ["log filters"]
        may_not_ask = create_user(create_engine(ignored, poolclass=NullPool))
        assert cautions(may_not_ask, redis_server) == {}

        ordinary = create_user(engine)
        execute(engine, f"SET GLOBAL rpl_semi_sync_{source}_wait_point = 'AFTER_SYNC'")
        execute(engine, f"SET GLOBAL rpl_semi_sync_{source}_enabled = ON")
        assert cautions(ordinary, redis_server) == {}
        execute(engine, f"SET GLOBAL rpl_semi_sync_{source}_wait_point = 'AFTER_COMMIT'")
        assert f"rpl_semi_sync_{source}_wait_point = AFTER_SYNC" in cautions(ordinary, redis_server)["replication"]
        # No replica answers, so this commit ends the waiting.
        execute(engine, "CREATE TABLE late (id INT PRIMARY KEY)")
        assert "waiting for any replica" in cautions(ordinary, redis_server)["replication"]
        execute(engine, f"SET GLOBAL rpl_semi_sync_{source}_enabled = OFF")

        with engine.connect() as administrator:
            administrator.exec_driver_sql("SET GLOBAL max_connections = 20")
            fill(create_engine(ordinary, poolclass=NullPool))
            assert "max_connections = 20" in cautions(ordinary, redis_server)["connections"]
            administrator.exec_driver_sql("SET GLOBAL max_connections = 100")
        assert cautions(ordinary, redis_server) == {}


def fill(engine):
    with ExitStack() as connections, pytest.raises(OperationalError, match="Too many connections"):
        for _ in range(30):
            connections.enter_context(engine.connect())


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"logged_databases": ("game",)}, ["log filters"]),
        ({"logged_databases": ("game", "Relay")}, []),
        ({"unlogged_databases": ("relay",)}, ["log filters"]),
        ({"unlogged_databases": ("mysql", "relay2")}, []),
        ({"logged_databases": ("relay",), "unlogged_databases": ("relay",)}, []),
        ({"semi_sync": "master", "wait_point": "AFTER_COMMIT"}, ["replication"]),
        ({"semi_sync": "master", "wait_point": "AFTER_SYNC"}, []),
        ({"semi_sync": "source", "wait_point": "AFTER_SYNC", "semi_sync_gave_up": True}, ["replication"]),
        ({"peak_connections": 151, "max_connections": 151}, ["connections"]),
        ({"peak_connections": 151, "max_connections": 500}, []),
    ],
    ids=str,
)
def test_what_the_server_says_is_judged(changes, expected):
    risks = dataclasses.replace(DATABASE.risks, database="relay", **changes)
    report = evaluate_database(dataclasses.replace(DATABASE, risks=risks), max_payload_bytes=1)
    assert [each.name for each in report if each.verdict != "ok"] == expected


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_deployment_without_a_worker(database_url, engine, make_relay, redis_server):
    migrate(database_url)
    assert cautions(database_url, redis_server) == {}, "nothing runs before the first deploy"
    relay = make_relay(engine, [Stream(name="room", retention="3d")], worker=False, start=False)
    relay.publish_sync("room:A", "t", 1)
    relay.beat()
    assert list(cautions(database_url, redis_server)) == ["workers"]

    record(relay, engine)
    relay.run_once()
    make_relay(engine, [], start=False).beat()
    assert cautions(database_url, redis_server) == {}


@pytest.mark.parametrize(
    ("instances", "warns"),
    [
        ([instance(role="app"), instance(role="worker", age=9999)], True),
        ([instance(role="app"), instance(role="app+worker")], False),
        ([instance(role="app", age=9999)], False),
    ],
)
def test_only_running_processes_count(instances, warns):
    assert bool(missing_worker(dataclasses.replace(WELL, instances=instances), Settings())) == warns
