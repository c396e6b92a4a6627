"""``zzol-relay sql-api install`` never hurts callers, and ``check`` finds what is wrong with the procedures."""

import re
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from sqlalchemy import Engine

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.grants import create_user
from tests.support.outbox import STREAMS, column, execute
from tests.support.procedures import call, commit_one, connect, run
from tests.support.processes import ROOT
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, SchemaError, Settings, Stream, migrate, sql_api
from zzol_relay.outbox.sql import procedures

WRITERS = ("write_spare", "write", "write_named_spare", "write_named")


@pytest.fixture
def owner(engine: Engine, relay_tables: Any) -> str:
    return create_user(engine, "procedures").render_as_string(hide_password=False)


def test_a_changed_procedure_needs_a_new_version():
    """What the public procedures do must never change: installations on MySQL keep their first ones.

    The wording of a message may change without a new version.
    """
    source = (ROOT / "zzol_relay" / "outbox" / "sql" / "procedures.sql").read_text(encoding="utf-8")
    public, inner = " ".join(re.sub("--.*", "", source).split()).encode().split(b"CREATE PROCEDURE $copy")
    inner, position = inner.split(b" CREATE PROCEDURE $position")
    position, after = position.split(b" CREATE PROCEDURE $record_after")
    after, named = after.split(b" CREATE PROCEDURE $record_named")
    assert zlib.crc32(named) == 2947944809
    assert zlib.crc32(after) == 3784609006
    assert zlib.crc32(position) == 1812220371
    assert zlib.crc32(public.replace(b"$latest ", b"")) == 2681151700
    assert (procedures.VERSION, zlib.crc32(inner)) == (7, 396960565)


def test_callers_do_not_notice_upgrades_and_older_releases_change_nothing(engine, monkeypatch):
    # New tables: an insert that meets a deleted row of another test would wait for its neighbour in the index.
    migrate(engine)
    owner = create_user(engine, "procedures").render_as_string(hide_password=False)
    with ThreadPoolExecutor(3) as pool:
        assert sorted(pool.map(lambda _: len(sql_api.install(owner, STREAMS)), range(3))) == [0, 0, 12]
    caller, done = create_user(engine, "caller"), threading.Event()
    execute_step = procedures.Procedures._execute

    def step_and_call(self: Any, statement: str) -> None:
        execute_step(self, statement)
        if "PROCEDURE" in statement:
            commit_one(caller)

    def keep_calling() -> int:
        count = 0
        with connect(caller) as connection:
            while not done.is_set():
                call(connection)
                connection.commit()
                count += 1
        return count

    waiting = "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND state LIKE '%metadata lock'"
    with ThreadPoolExecutor(2) as pool, monkeypatch.context() as patch, connect(caller) as slow:
        patch.setattr(procedures.Procedures, "_execute", step_and_call)
        patch.setattr(procedures, "VERSION", procedures.VERSION + 1)
        assert "older release" in sql_api.check(Settings(database_url=owner), []).found
        call(slow, "room:slow")
        calling = pool.submit(keep_calling)
        try:
            upgrade = pool.submit(sql_api.install, owner, [Stream(name="chat")])
            # The upgrade may have to wait for an open transaction. Callers must not.
            wait_until(lambda: upgrade.done() or column(engine, waiting))
            commit_one(caller)
            call(slow, "room:slow")
            slow.commit()
            assert upgrade.result() == [*(f"updated zzol_{name}" for name in WRITERS), "added the stream chat"]
        finally:
            done.set()
    assert sql_api.install(owner, STREAMS) == sql_api.problems(owner, STREAMS) == []
    assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_event") == [calling.result() + 11]


@pytest.mark.extended
def test_an_interrupted_upgrade_is_finished_by_the_owner(engine, owner, monkeypatch):
    sql_api.install(owner, STREAMS)
    execute(engine, "DROP PROCEDURE zzol_write")
    commit_one(create_user(engine, "caller"))
    monkeypatch.setattr(procedures, "VERSION", procedures.VERSION + 1)
    with pytest.raises(ConfigurationError, match="install them as that user"):
        sql_api.install(engine)
    assert sql_api.install(owner) == [
        "created zzol_write",
        *(f"updated zzol_{name}" for name in WRITERS if name != "write"),
    ]


def test_missing_outdated_and_broken_procedures_are_reported(engine, owner):
    assert sql_api.problems(engine) == ["the procedures are not installed"]
    sql_api.install(owner, STREAMS)
    assert "do not know the stream chat" in sql_api.problems(engine, [Stream(name="chat")])[0]
    assert "not to other:" in sql_api.problems(engine, STREAMS, settings=Settings(key_prefix="other"))[0]
    assert "bytes" in sql_api.problems(engine, STREAMS, settings=Settings(max_payload_bytes=5))[0]
    user = f"'{owner.split(':')[1][2:]}'@'127.0.0.1'"
    execute(engine, f"ALTER USER {user} ACCOUNT LOCK")
    assert sql_api.problems(engine, STREAMS) == []
    for damage, found in (
        (f"REVOKE INSERT ON zzol_outbox_event FROM {user}", "INSERT command denied"),
        (f"DROP USER {user}", "definer"),
        ("DROP PROCEDURE zzol_record", "does not exist"),
    ):
        execute(engine, damage)
        assert found in sql_api.problems(engine)[0]
    assert column(engine, "SELECT channel FROM zzol_outbox_channel") == []


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_commands(engine, owner, database_url, redis_server, make_relay):
    migrate(engine)

    def install(*arguments: str) -> int:
        return run_cli("sql-api", "install", *arguments, ZZOL_DATABASE_URL=owner).code

    def verdict(url: str = database_url) -> str:
        rows = run_cli("check", ZZOL_DATABASE_URL=url, ZZOL_REDIS_URL=redis_server.url).rows
        return next(row[1] for row in rows if row[0] == "procedures")

    assert (install(), install("--stream", "room=x"), install("--stream", "room=4"), install()) == (2, 2, 0, 0)
    assert verdict(create_user(engine, "app").render_as_string(hide_password=False)) == "warn"
    make_relay(engine, STREAMS, start=False).beat()
    assert verdict() == "fail"
    assert (install("--stream", "room"), install("--stream", "room", "--change")) == (2, 0)
    assert verdict() == "ok"


@pytest.mark.extended
@ON_ONE_DATABASE
def test_another_prefix_and_schema(engine, database_server):
    settings = Settings(table_prefix="", schema=engine.url.database)
    with pytest.raises(SchemaError, match="zzol-relay migrate"):
        sql_api.install(database_server.url, STREAMS, settings=settings)
    migrate(database_server.url, settings=settings)
    execute(engine, "CREATE PROCEDURE `write`() BEGIN END")
    with pytest.raises(ConfigurationError, match="is not the relay's"):
        sql_api.install(database_server.url, STREAMS, settings=settings)
    execute(engine, "DROP PROCEDURE `write`")
    sql_api.install(database_server.url, STREAMS, settings=settings)
    with connect(engine.url) as connection:
        run(connection, "CALL record('room:A', 't', '0')")
        assert run(connection, "SELECT channel FROM outbox_event") == "room:A"
