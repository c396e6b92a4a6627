"""The owner of the procedures lacks EXECUTE on some of them: after a restore, or because the team does not use them."""

import pytest
from sqlalchemy import URL, Engine

from tests.support.cli import run_cli
from tests.support.grants import create_user
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import Relay, Settings, Stream, migrate, sql_api

DURABLE = [Stream(name="room", durable=True)]


def plain(url: URL) -> str:
    return url.render_as_string(hide_password=False)


def install_without(engine: Engine, *procedures: str) -> str:
    """Returns the owner's URL."""
    migrate(engine)
    owner = create_user(engine, "procedures")
    sql_api.install(plain(owner), DURABLE)
    for name in procedures:
        execute(engine, f"REVOKE EXECUTE ON PROCEDURE zzol_{name} FROM '{owner.username}'@'127.0.0.1'")
    return plain(owner)


def test_a_team_may_leave_out_the_grants_on_procedures_that_it_does_not_use(engine):
    owner = install_without(engine, "cancel", "record_at", "record_after", "position")

    assert sql_api.install(owner, DURABLE) == []
    assert sql_api.problems(engine, DURABLE) == []
    line = sql_api.check(Settings(), DURABLE, engine)
    assert line.verdict == "warn"
    assert "each call of zzol_position fails" in line.found


@pytest.mark.extended
def test_serve_starts_after_a_restore_and_logs_the_grants(engine, redis_server, monkeypatch):
    install_without(engine, "record")
    started = []
    monkeypatch.setattr("zzol_relay.server.run.run", lambda *arguments, dev: started.append(arguments))
    env = {"ZZOL_DATABASE_URL": plain(engine.url), "ZZOL_REDIS_URL": redis_server.url, "ZZOL_TOKEN_KEY": "k" * 32}

    for options in ((), ("--migrate",)):
        answer = run_cli("serve", "--stream", "room", *options, **env)
        assert answer.code == 0, answer.err
        assert "GRANT EXECUTE" in answer.err
    assert len(started) == 2

    assert run_cli("serve", "--stream", "room", "--check", **env).code == 1
    refusal = run_cli("serve", "--stream", "chat", **env)
    assert (refusal.code, len(started)) == (4, 2)
    assert "do not know the stream chat" in refusal.err


@pytest.mark.product_defaults
@pytest.mark.timed
def test_the_locks_of_a_backup_are_no_finding(engine, redis_server):
    install_without(engine)
    relay = Relay(engine, DURABLE, redis_url=redis_server.url)
    before = [finding.name for finding in relay.diagnose()]
    for kind in ("READ LOCAL", "WRITE"):
        with engine.connect() as backup:
            backup.exec_driver_sql(f"LOCK TABLES zzol_outbox_stream {kind}")
            during = [finding.name for finding in relay.diagnose()]
            backup.exec_driver_sql("UNLOCK TABLES")
        assert during == before
    relay.stop()


@pytest.mark.extended
def test_rebuilt_tables_are_no_restore_for_a_user_who_sees_the_procedures(engine):
    install_without(engine)
    execute(engine, "CALL zzol_record('room:A', 'moved', '{}')")
    # The server knows the age of a table only to the second.
    is_past = "SELECT MAX(created_at) < UTC_TIMESTAMP() - INTERVAL 0.05 SECOND FROM zzol_outbox_event"
    wait_until(lambda: column(engine, is_past) == [1])
    execute(engine, "OPTIMIZE TABLE zzol_outbox_stream")
    assert sql_api.check(Settings(), DURABLE, engine).verdict == "ok"
