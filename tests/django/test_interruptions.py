"""Celery's soft time limit in ``record()``, the commit or our hook."""

import random

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from django.db import connection, transaction

from tests.django.project.shop.models import Order
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.interruptions import Interrupter
from tests.support.outbox import column, make_due
from tests.support.streams import outbox_rows, values
from tests.support.waiting import wait_until
from zzol_relay.django import get_relay, record, record_now

OURS = "zzol_relay.django."
"""Django's own statements are not interrupted: the relay does not see them."""


@pytest.mark.extended
@ON_ONE_DATABASE
@ON_MYSQLDB_TOO
@pytest.mark.parametrize("method", [record, record_now])
def test_an_interruption_at_any_point_propagates_and_loses_no_event(project, engine, redis_client, method):
    project(worker=False)

    def task(number, interrupter):
        def work():
            with transaction.atomic():
                Order.objects.create(id=number, name=str(number))
                method(f"room:{number}", "ordered", number)

        return interrupter.run(work)

    task(1, Interrupter(only_below=OURS))
    counter = Interrupter(only_below=OURS)
    assert task(2, counter) is None
    for number, point in enumerate(random.Random(48).sample(range(1, counter.points), 60), 3):
        interrupter = Interrupter(SoftTimeLimitExceeded(), point, only_below=OURS)
        raised = task(number, interrupter)
        assert raised is (interrupter.error if interrupter.where else None), interrupter.where
        with connection.cursor() as cursor:
            cursor.execute(f"SELECT {number}")
            assert cursor.fetchone() == (number,), interrupter.where

    def all_orders_are_sent():
        make_due(engine)
        get_relay().run_once()
        return sorted(values(redis_client)) == column(engine, "SELECT id FROM shop_order ORDER BY id")

    wait_until(all_orders_are_sent)
    assert set(outbox_rows(engine, "sequence")) == {(1,)}
