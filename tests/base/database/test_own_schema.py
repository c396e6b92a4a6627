"""The relay's tables in a database of their own, as docs/reference/special-setups.md describes, with the least
privileges."""

import re
import uuid

import pymysql
import pytest
from sqlalchemy import inspect, text
from sqlalchemy.orm import Session

from tests.support.cli import run_cli
from tests.support.databases import create_user
from tests.support.grants import sql_statements
from tests.support.outbox import column, execute
from tests.support.pages import Page
from tests.support.procedures import connect, run
from tests.support.streams import entries
from tests.support.waiting import wait_until

SECTION = Page("reference/special-setups.md").text.partition("\n## Use a separate database\n")[2]
_, GRANT, TRANSACTION, *_ = re.findall(r"```sql\n(.*?)```", SECTION, re.S)


@pytest.fixture
def schema(engine, _relays):
    name = f"relay_{uuid.uuid4().hex[:8]}"
    execute(engine, f"CREATE DATABASE {name}")
    yield name
    _relays.close()
    execute(engine, f"DROP DATABASE {name}")


def test_one_transaction_writes_to_both_databases(engine, schema, make_engine, make_relay, redis_server, redis_client):
    def adapted(sql):
        return re.sub(r"(`game`\.`|\brelay\.)zzol_(\w+)`?", rf"{schema}.bus_\2", sql).replace("`game`", schema)

    def user(role, privileges="USAGE"):
        """It has ``privileges`` on the application's database."""
        url = create_user(engine, privileges)
        for line in sql_statements(role)[1:]:
            execute(engine, adapted(line).replace(f"'zzol_{role}'@'%'", f"'{url.username}'@'127.0.0.1'"))
        return url

    def command(role, *arguments):
        url = user(role).set(database=schema).render_as_string(hide_password=False)
        done = run_cli("--table-prefix", "bus_", *arguments, ZZOL_DATABASE_URL=url, ZZOL_REDIS_URL=redis_server.url)
        assert done.code == 0, done

    command("migrate", "migrate")
    command("procedures", "sql-api", "install", "--stream", "room")
    command("worker", "check", "--role", "worker")
    assert inspect(engine).get_table_names() == []
    execute(engine, "CREATE TABLE room (code VARCHAR(8))")

    backend = create_user(engine)
    execute(engine, adapted(GRANT).replace("'backend'@'%'", f"'{backend.username}'@'127.0.0.1'"))
    with connect(backend) as connection:
        for end in ("ROLLBACK", "COMMIT"):
            for statement in adapted(TRANSACTION).replace("COMMIT", end).splitlines():
                run(connection, statement)
        with pytest.raises(pymysql.OperationalError, match="denied"):
            run(connection, f"DROP TABLE {schema}.bus_outbox_event")

    # The worker has the database in its URL, and the application in its settings. They share one channel.
    application = make_engine(user("app", "INSERT"))
    relay = make_relay(application, schema=schema, table_prefix="bus_", worker=False)
    make_relay(make_engine(user("worker").set(database=schema)), [], table_prefix="bus_")
    for end in (Session.rollback, Session.commit):
        with Session(application) as session:
            session.execute(text("INSERT INTO room VALUES ('EFGH')"))
            relay.record(session, "room:ABCD", "joined")
            end(session)
    wait_until(lambda: len(entries(redis_client)) >= 2)
    assert [(each.type, each.sequence) for each in entries(redis_client)] == [("created", 1), ("joined", 2)]
    assert column(engine, "SELECT code FROM room ORDER BY code") == ["ABCD", "EFGH"]
    assert column(engine, f"SELECT COUNT(*) FROM {schema}.bus_outbox_event") == [2]
