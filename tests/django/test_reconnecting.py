"""A task survives the ``wait_timeout`` of its connection, unless it would lose a transaction or a lock unnoticed."""

import types
from contextlib import nullcontext

import pytest
from django.db import Error, connection, connections, transaction

from tests.django.consumer_setup import OUTBOX, _quick, names  # noqa: F401 - a fixture
from tests.django.project.shop.models import Order
from tests.support.databases import ON_MYSQLDB_TOO
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay.django import record, task
from zzol_relay.django.consumers import declared

pytestmark = ON_MYSQLDB_TOO


@pytest.fixture
def call(project, monkeypatch):
    """The context of a task's call."""
    monkeypatch.setattr("zzol_relay.django.reconnecting._MIN_PAUSE_SECONDS", 0.0)
    project(**OUTBOX, autostart=False)
    task("export", stream="orders")(lambda event: None)
    return declared["export"][1].target.around


@pytest.fixture
def time_out(engine):
    """Closes Django's connection on the server, as its ``wait_timeout`` would."""

    def time_out():
        id_ = connection.connection.thread_id()
        execute(engine, f"KILL {id_}")
        wait_until(lambda: id_ not in column(engine, "SELECT id FROM information_schema.processlist"))

    return time_out


def test_a_task_goes_on_with_the_orm_a_transaction_or_its_cursor(call, time_out, engine):
    with call(), connection.cursor() as cursor:
        Order.objects.count()
        time_out()
        Order.objects.create(name="orm")
        time_out()
        with transaction.atomic(), transaction.atomic():
            Order.objects.create(name="atomic")
            record("orders:A", "exported")
        cursor.execute("SELECT 1")
        time_out()
        cursor.execute("INSERT INTO shop_order (name, total) VALUES (%s, 0)", ["cursor"])
    assert names(engine) == ["orm", "atomic", "cursor"]
    assert connection.execute_wrappers == []


@pytest.mark.parametrize("first", ["atomic", "BEGIN", "SELECT GET_LOCK('export', 0)", "SET time_zone = '+09:00'"])
def test_a_lost_transaction_or_session_is_an_error(first, call, time_out, engine):
    with pytest.raises(Error), call(), transaction.atomic() if first == "atomic" else nullcontext():
        connection.cursor().execute("SELECT 1" if first == "atomic" else first)
        time_out()
        Order.objects.create(name="unprotected")
    assert names(engine) == []


def test_a_loop_over_an_iterator_ends_after_its_connection_was_replaced(call, time_out, engine):
    Order.objects.create(name="old")
    with call():
        for order in Order.objects.iterator():
            time_out()
            order.name = "new"
            order.save()
    assert names(engine) == ["new"]


def test_a_procedures_lost_session_is_an_error(call, time_out, engine):
    execute(engine, "CREATE PROCEDURE take_lock() DO GET_LOCK('export', 0)")
    with pytest.raises(Error), call():
        connection.cursor().callproc("take_lock")
        time_out()
        Order.objects.create(name="unprotected")
    assert names(engine) == []


def test_a_slow_statement_is_not_a_pause(call, monkeypatch):
    clock = types.SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("zzol_relay.django.reconnecting.time", clock)
    monkeypatch.setattr("zzol_relay.django.reconnecting._MIN_PAUSE_SECONDS", 0.5)

    def take_a_second(run, *arguments):
        clock.now += 1
        return run(*arguments)

    Order.objects.create(name="old")
    with call(), connection.execute_wrapper(take_a_second), connection.cursor() as cursor:
        cursor.execute("DELETE FROM shop_order")
        cursor.execute("SELECT ROW_COUNT()")
        assert cursor.fetchone() == (1,)


def test_an_unused_database_needs_no_driver(call, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(connections.settings, "legacy", {"ENGINE": "a_driver_that_only_reports_have"})
        with call():
            assert Order.objects.count() == 0
