"""``one`` and ``none`` compare ``data`` with what was stored, as Django spells it."""

from datetime import UTC, datetime
from decimal import Decimal

import pytest
from django.conf import settings
from django.db import transaction
from django.test import override_settings
from pydantic import BaseModel, ConfigDict

from tests.support.databases import ON_ONE_DATABASE
from zzol_relay.django import declare, publish, record
from zzol_relay.django.relays import event_types
from zzol_relay.django.testing import recorded_events

pytestmark = ON_ONE_DATABASE

NOON = datetime(2026, 1, 1, 12, 0, 0, 123456, tzinfo=UTC)


class Paid(BaseModel):
    model_config = ConfigDict(extra="forbid")
    amount: Decimal


@pytest.fixture(autouse=True)
def _shop(project):
    project(streams=["shop", "chat"])
    declare("shop", paid=Paid)
    yield
    event_types.__init__()


def test_recorded_and_published_events():
    with recorded_events() as events, transaction.atomic():
        for send in (record, publish):
            send("shop:model", "paid", Paid(amount=Decimal("1.50")))
            send("shop:dict", "paid", {"amount": "1.50", "card": "4242"})
            send("chat:A", "said", {"at": NOON, "tip": Decimal("0.10")})
    for each in (events.committed, events.published):
        for channel in ("shop:model", "shop:dict"):
            each.one(channel=channel, data=Paid(amount=Decimal("1.50")))
            each.one(channel=channel, data={"amount": Decimal("1.5")})
        each.one(data={"at": NOON, "tip": Decimal("0.10")})
        each.none(data={"card": "4242"})
        each.none(data=Paid(amount=Decimal(2)))


def test_events_are_captured_after_a_setting_has_replaced_the_relay():
    def say(type_):
        with transaction.atomic():
            record("chat:A", type_)

    with recorded_events() as events:
        say("before")
        with override_settings(ZZOL_RELAY=settings.ZZOL_RELAY):
            say("during")
        say("after")
    say("outside")
    assert events.committed.types == ["before", "during", "after"]
