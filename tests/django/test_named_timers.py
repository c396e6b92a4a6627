"""Named timers in Django's transactions."""

from datetime import timedelta

import pytest
from django.db import transaction

from tests.support.databases import ON_MYSQLDB_TOO
from tests.support.outbox import column
from zzol_relay import InvalidEventError
from zzol_relay.django import cancel, record

LATER = timedelta(hours=1)


@ON_MYSQLDB_TOO
def test_replacing_and_canceling_belong_to_the_atomic_block(project, engine):
    project(worker=False)
    with transaction.atomic():
        for data, name in enumerate(("turn", "turn", "round")):
            record("room:A", "t", data, at=LATER, name=name)
        with transaction.atomic():
            record("room:A", "t", "undone", at=LATER, name="turn")
            transaction.set_rollback(True)
        with pytest.raises(InvalidEventError, match="pass at="):
            record("room:A", "t", name="turn")
        assert [cancel(channel="room:A", name="round") for _ in range(2)] == [True, False]
    assert column(engine, "SELECT payload FROM zzol_outbox_scheduled WHERE due_at IS NOT NULL") == [b"1"]


@ON_MYSQLDB_TOO
def test_a_waiting_timer_can_be_kept(project, engine):
    project(worker=False)
    with transaction.atomic():
        times = enumerate([timedelta(0), LATER, LATER])
        results = [record("room:A", "t", data, at=at, name="turn", replace=False) for data, at in times]
    assert [each is None for each in results] == [False, False, True]
    assert column(engine, "SELECT payload FROM zzol_outbox_scheduled ORDER BY payload") == [b"0", b"1"]
