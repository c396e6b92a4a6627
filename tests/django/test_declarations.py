"""Declared events in a Django project."""

import pytest
from django.core.management import call_command
from django.db import transaction
from django.utils.functional import SimpleLazyObject
from django.utils.translation import gettext_lazy
from pydantic import BaseModel

from tests.django.project.shop.models import Order
from tests.support.consumers import FAST
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.typed_rows import Masked
from tests.support.waiting import wait_until
from tests.typed.models import Rolled
from zzol_relay import ConfigurationError, Event, InboundEvent, InvalidEventError, UnknownStreamError
from zzol_relay.django import consumer, declare, get_relay, publish, record, record_all, record_now
from zzol_relay.django.consumers import declared
from zzol_relay.django.management.commands.zzol_consumers import Command
from zzol_relay.django.relays import event_types
from zzol_relay.django.testing import recorded_events

pytestmark = ON_ONE_DATABASE


@pytest.fixture(autouse=True)
def _dice(project):
    project(**FAST, streams={"dice": {"groups": True}})
    yield
    declared.clear()
    event_types.__init__()


@pytest.mark.parametrize("has_relay_already", [False, True])
def test_recording_and_publishing_are_checked(engine, has_relay_already):
    if has_relay_already:
        get_relay()
    for _ in range(2):
        declare("dice", rolled=Rolled)
    with transaction.atomic():
        for send in (record, publish):
            with pytest.raises(InvalidEventError, match="did you mean 'rolled'"):
                send("dice:A", "roled")
            with pytest.raises(InvalidEventError, match="points: Field required"):
                send("dice:A", "rolled", {"player": "ann"})
        record("dice:A", "rolled", Rolled(player="ann", points=4))
    assert column(engine, "SELECT event_type FROM zzol_outbox_event") == ["rolled"]
    with pytest.raises(UnknownStreamError):
        declare("dise", rolled=Rolled)


@pytest.mark.extended
def test_a_lazy_user_is_sent_with_a_to_many_relationship(engine):
    from django.contrib.auth.models import User

    class Group(BaseModel):
        name: str

    class Author(BaseModel):
        username: str
        groups: list[Group]

    class Said(BaseModel):
        author: Author

    call_command("migrate", "auth", verbosity=0)
    User.objects.create(username="ann").groups.create(name="wolves")
    declare("dice", said=Said)
    with transaction.atomic():
        record("dice:A", "said", {"author": SimpleLazyObject(User.objects.get)})
    payload = b'{"author":{"username":"ann","groups":[{"name":"wolves"}]}}'
    assert column(engine, "SELECT payload FROM zzol_outbox_event") == [payload]


@pytest.mark.extended
def test_a_subclass_loses_its_undeclared_fields(engine, redis_client):
    class Cheated(Rolled):
        seed: int = 42

    declare("dice", rolled=Rolled)
    rolled = Cheated(player="ann", points=4)
    with transaction.atomic():
        event = record("dice:A", "rolled", rolled)
        record_all([Event("dice:A", "rolled", rolled)])
        record_now("dice:A", "rolled", rolled)
    publish("dice:B", "rolled", rolled)
    assert event.data is rolled
    assert column(engine, "SELECT payload FROM zzol_outbox_event") == [b'{"player":"ann","points":4}'] * 3
    assert {fields["data"] for _, fields in redis_client.xrange("zzol:{dice:0}")} == {'{"player":"ann","points":4}'}


def test_the_declared_model_decides_what_is_sent_of_django_values(engine):
    class PublicOrder(BaseModel):
        name: Masked

    class Listed(BaseModel):
        title: str
        orders: list[PublicOrder]

    declare("dice", ordered=PublicOrder, listed=Listed)
    with recorded_events() as events, transaction.atomic():
        order = Order.objects.create(name="ann", total=7)
        record("dice:A", "ordered", order)
        record("dice:A", "listed", {"title": gettext_lazy("All orders"), "orders": Order.objects.all(), "pin": 1})
    assert column(engine, "SELECT payload FROM zzol_outbox_event ORDER BY id") == [
        b'{"name":"a***"}',
        b'{"title":"All orders","orders":[{"name":"a***"}]}',
    ]
    events.committed.one(type="ordered", data={"name": "a***"})
    events.committed.none(data={"total": 7})


def test_a_consumer_gets_the_model(engine):
    declare("dice", rolled=Rolled)
    with pytest.raises(ConfigurationError, match="did you mean 'rolled'"):
        consumer("typo", stream="dice", types=["roled"])(lambda event: None)

    @consumer("ranking", stream="dice")
    def handle(event: InboundEvent[Rolled]):
        Order.objects.create(name=event.data.player)

    (relay,) = Command().make_relays(["default"], {"names": []})
    relay.start()
    publish("dice:A", "rolled", Rolled(player="ann", points=4))
    wait_until(lambda: column(engine, "SELECT name FROM shop_order") == ["ann"])
