"""Procedures after an upgrade, after a restore under another name, and after their owner was dropped."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import URL, Engine, create_engine, event

from tests.support.cli import run_cli
from tests.support.databases import ON_MARIADB_11_TOO, ON_ONE_DATABASE
from tests.support.grants import create_user
from tests.support.outbox import STREAMS, column, execute
from tests.support.procedures import call, commit_one, connect, run
from tests.support.releases import check_out
from zzol_relay import SchemaError, Settings, migrate, sql_api
from zzol_relay.outbox.sql.procedures import PUBLIC, WRITE_COPIES

pytestmark = [ON_MARIADB_11_TOO, pytest.mark.usefixtures("relay_tables")]

NAMES = [f"zzol_{name}" for name in (*PUBLIC, *WRITE_COPIES)]
ROUTINES = "SELECT routine_name FROM information_schema.routines WHERE routine_schema = DATABASE()"
EVENTS = "SELECT COUNT(*) FROM zzol_outbox_event"
WITH_VERSION_2, WITH_VERSION_3 = "05d6208", "ad22230"


def plain(url: URL) -> str:
    return url.render_as_string(hide_password=False)


def check(url: URL, **settings: Any) -> Any:
    return sql_api.check(Settings(database_url=plain(url), **settings), [])


@pytest.fixture(scope="module")
def install_old(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., None]:
    commit, folder = getattr(request, "param", WITH_VERSION_2), tmp_path_factory.mktemp("release")
    check_out(commit, folder)

    def install(url: URL, **env: str) -> None:
        program = (
            "import sys, zzol_relay as z, zzol_relay.sql_api as s; s.install(sys.argv[1], [z.Stream(name='room')])"
        )
        subprocess.run([sys.executable, "-c", program, plain(url)], cwd=folder, env=os.environ | env, check=True)

    return install


@pytest.fixture
def restore(engine: Engine, database_server: Any) -> Iterator[Callable[[], Engine]]:
    """Copies the tables, the streams and the procedures to the database ``staging``, as a dump does."""
    staging = create_engine(database_server.create_database("staging"))

    def copy() -> Engine:
        migrate(staging)
        execute(engine, "INSERT INTO staging.zzol_outbox_stream SELECT * FROM zzol_outbox_stream")
        with connect(engine.url) as live, connect(staging.url) as target, live.cursor() as cursor:
            for name in column(engine, ROUTINES):
                cursor.execute(f"SHOW CREATE PROCEDURE {name}")
                run(target, cursor.fetchone()[2])
        return staging

    yield copy
    staging.dispose()
    database_server.drop_database("staging")


def install_anew(engine: Engine) -> None:
    for name in NAMES:
        execute(engine, f"DROP PROCEDURE IF EXISTS {name}")
    sql_api.install(engine)


def test_a_restored_copy_writes_to_its_own_tables(engine, restore):
    sql_api.install(engine, STREAMS, settings=Settings(schema=engine.url.database))
    staging = restore()
    with connect(engine.url) as connection:
        run(connection, "CALL staging.zzol_record('room:A', 't', '0')")
        run(connection, "CALL staging.zzol_record_at('room:A', 't', '0', '2400-01-01', @id)")
        run(connection, "CALL staging.zzol_cancel(@id, @cancelled)")
        assert run(connection, "SELECT @cancelled") == 1
        connection.commit()
    assert (column(engine, EVENTS), column(staging, EVENTS)) == ([0], [1])
    assert check(staging.url).verdict == "ok"


@pytest.mark.extended
def test_a_restored_copy_of_version_2_is_found_and_repaired(engine, restore, install_old, database_server):
    install_old(engine.url, ZZOL_SCHEMA=engine.url.database)
    staging = restore()
    # This user cannot read the bodies.
    blind = create_user(staging, "app")
    execute(staging, f"GRANT EXECUTE ON PROCEDURE zzol_record TO '{blind.username}'@'127.0.0.1'")
    for url in (staging.url, blind):
        line = check(url)
        assert (line.verdict, "in staging write to" in line.found, "drop the" in line.fix) == ("fail", True, True)
    assert check(engine.url).verdict == "warn"
    sql_api.install(engine)
    if database_server.kind == "mariadb":
        sql_api.install(staging)
    else:
        assert "restored copy" in check(engine.url).found
        with pytest.raises(SchemaError, match="drop the procedures"):
            sql_api.install(staging)
        install_anew(engine)
        install_anew(staging)
    commit_one(staging.url)
    assert (column(engine, EVENTS), column(staging, EVENTS)) == ([0], [1])
    assert check(engine.url).verdict == check(staging.url).verdict == "ok"


@pytest.mark.extended
@pytest.mark.parametrize("install_old", [WITH_VERSION_2, WITH_VERSION_3], indirect=True)
def test_an_old_version_works_until_its_owner_updates_it_and_callers_keep_their_grants(engine, install_old):
    owner = create_user(engine, "procedures")
    install_old(owner)
    caller = create_user(engine, "caller", without=("zzol_position", "zzol_record_after", "_named"))
    assert sql_api.install(engine) == sql_api.problems(engine) == []
    assert check(engine.url).verdict == "warn"
    assert {"updated zzol_write", "created zzol_position", "created zzol_record_after"} <= {
        *sql_api.install(plain(owner))
    }
    install_old(owner)
    assert check(owner).verdict == "ok"
    with connect(caller) as connection:
        run(connection, "CALL zzol_record_at('room:A', 't', '0', '2400-01-01', @id)")
        run(connection, "CALL zzol_cancel(@id, @cancelled)")
        assert run(connection, "SELECT @cancelled") == 1


@pytest.mark.extended
def test_a_dropped_owner_is_named_and_both_repairs_work(engine, caplog):
    owner = create_user(engine, "procedures")
    user = f"'{owner.username}'@'127.0.0.1'"
    sql_api.install(plain(owner), STREAMS)
    caller = create_user(engine, "caller")
    grants = column(engine, f"SHOW GRANTS FOR {user}")
    execute(engine, f"DROP USER {user}")
    line = check(engine.url)
    assert (line.verdict, owner.username in line.fix, "drop the procedures" in line.fix) == ("fail", True, True)
    with pytest.raises(SchemaError, match="Create that user"):
        sql_api.install(engine, STREAMS)
    # This user may not call them, so it cannot know.
    sql_api.install(plain(create_user(engine, "procedures")), STREAMS)
    assert "could not test the stored procedures" in caplog.text

    execute(engine, f"CREATE USER {user} ACCOUNT LOCK")
    for grant in grants:
        if "zzol_outbox" in grant or "zzol_relay_stream" in grant:
            execute(engine, grant)
    execute(engine, f"GRANT EXECUTE, ALTER ROUTINE ON `{engine.url.database}`.* TO {user}")
    commit_one(caller)
    execute(engine, f"DROP USER {user}")
    install_anew(engine)
    assert check(engine.url).verdict == "ok"


@pytest.mark.extended
@ON_ONE_DATABASE
def test_serve_does_not_start_without_the_owner(engine, database_server, redis_server, tmp_path):
    own = create_engine(database_server.create_database("ownerless"))
    migrate(own)
    owner = create_user(own, "procedures")
    sql_api.install(plain(owner), STREAMS)
    execute(own, f"DROP USER '{owner.username}'@'127.0.0.1'")
    own.dispose()
    (config := tmp_path / "relay.toml").write_text("[streams.room]\n")
    env = {"ZZOL_DATABASE_URL": plain(own.url), "ZZOL_REDIS_URL": redis_server.url, "ZZOL_TOKEN_KEY": "k" * 32}
    answer = run_cli("--config", str(config), "serve", "--migrate", "--port", "0", **env)
    database_server.drop_database("ownerless")
    assert answer.code != 0
    assert "Create that user" in answer.err


def test_an_installer_that_freezes_holds_up_no_caller(engine):
    sql_api.install(engine, STREAMS)
    calls = []

    def frozen(connection: Any, cursor: Any, statement: str, *rest: Any) -> None:
        if statement.startswith("UPDATE zzol_outbox_stream"):
            with connect(engine.url, init_command="SET innodb_lock_wait_timeout = 1") as caller:
                calls.append(call(caller))

    event.listen(Engine, "after_cursor_execute", frozen)
    try:
        sql_api.install(engine, STREAMS, settings=Settings(max_payload_bytes=100))
    finally:
        event.remove(Engine, "after_cursor_execute", frozen)
    assert len(calls) == 1


@ON_ONE_DATABASE
def test_the_refusal_of_percona_xtradb_cluster_names_the_setting(engine):
    def refuse(connection: Any, cursor: Any, statement: str, parameters: Any, *rest: Any) -> Any:
        message = "Percona-XtraDB-Cluster prohibits use of GET_LOCK with pxc_strict_mode = ENFORCING"
        refusal = f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1105, MESSAGE_TEXT = '{message}'"
        return (refusal, ()) if "GET_LOCK" in statement else (statement, parameters)

    event.listen(Engine, "before_cursor_execute", refuse, retval=True)
    try:
        for command in (migrate, sql_api.install):
            with pytest.raises(SchemaError, match="set pxc_strict_mode = MASTER"):
                command(engine)
    finally:
        event.remove(Engine, "before_cursor_execute", refuse)
