"""``record()`` in Django's transactions."""

import pytest
from django.db import transaction

from tests.django.project.shop.models import Order
from tests.support.databases import ON_MYSQLDB_TOO
from zzol_relay.django import get_relay, record
from zzol_relay.testing import stream_entries

pytestmark = pytest.mark.usefixtures("project")


def published():
    return [(entry.type, entry.sequence) for entry in stream_entries(get_relay(), "room")]


@ON_MYSQLDB_TOO
def test_an_event_is_published_right_after_the_commit(project):
    project(worker=False)
    with transaction.atomic():
        Order.objects.create(name="ann")
        event = record("room:A", "ordered", {"name": "ann"})
        assert published() == []
    assert published() == [("ordered", 1)]
    assert stream_entries(get_relay(), "room")[0].event_id == str(event.event_id)
