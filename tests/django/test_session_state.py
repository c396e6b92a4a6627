"""Handlers and ``position()`` leave the settings of Django's connection to the application."""

import pytest
from django.db import connection, transaction
from sqlalchemy.exc import OperationalError

from tests.django.consumer_setup import OUTBOX, _quick, names, start  # noqa: F401 - a fixture
from tests.django.hub_server import serve  # noqa: F401 - a fixture
from tests.django.project.shop.models import Order
from tests.support.consumers import add_numbers, group_is_done
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay.django import get_relay, position


def run(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)


@ON_ONE_DATABASE
@ON_MYSQLDB_TOO
@pytest.mark.parametrize("through", ["USE", "select_db"])
def test_a_handler_must_switch_back_from_another_database(through, project, engine, redis_client):
    project(**OUTBOX)

    def select(name):
        if through == "USE":
            run(f"USE {name}")
        else:
            connection.connection.select_db(name)

    def handle(event):
        Order.objects.create(name=event.data)
        select("information_schema")
        if event.data != 2:
            select(engine.url.database)

    add_numbers(redis_client, "A", [1, 2, 3])
    start(handle, max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    assert names(engine) == ["1", "3"]
    assert "switch back" in column(engine, "SELECT last_error FROM zzol_inbox_dead_letter")[0]


def test_a_position_keeps_a_serializable_transaction_serializable(project, engine):
    project(worker=False, streams={"room": {"durable": True}})
    get_relay().run_once()
    Order.objects.create(name="counter")
    run("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    with transaction.atomic():
        position("room:A")
        Order.objects.get()
        # Only at this level does a plain read lock its rows.
        with pytest.raises(OperationalError, match=r"1205|3572"):
            execute(engine, "SELECT * FROM shop_order FOR UPDATE NOWAIT")


@ON_ONE_DATABASE
async def test_a_snapshot_locks_no_rows_in_a_serializable_session(project, serve, engine, monkeypatch):  # noqa: F811
    def subscribe(user, member):
        Order.objects.create(name="counter")
        return True

    def snapshot(user, member):
        Order.objects.get()
        return column(engine, "SELECT name FROM shop_order FOR UPDATE SKIP LOCKED")

    server = serve(anonymous=True, subscribe=subscribe, snapshot=snapshot)
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "isolation_level", "serializable")
    assert (await server.enter(None)).snapshot == ["counter"]
