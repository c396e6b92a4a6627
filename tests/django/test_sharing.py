"""A handler that uses Django's ORM has the effects that it would have in an ``atomic()`` of its own."""

from contextlib import suppress

import pytest
from django.db import connection, transaction
from django.db.models.signals import post_save
from sqlalchemy import text

from tests.django.consumer_setup import OUTBOX, _quick, names, start  # noqa: F401 - a fixture
from tests.django.project.shop.models import Order
from tests.support.consumers import add_numbers, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.sharing import Run, by_channel, make_steps, send
from tests.support.waiting import wait_until
from zzol_relay import RejectedError, RetryLater
from zzol_relay.django import record, record_now

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("after_a_burst")]

ACTIONS = ["record", "record now", "on_commit", "signal", "savepoint", "undone savepoint"]


def make_handler(run):
    def handle(number):
        step = run.steps[number]
        room = f"room:{step.channel}"

        def create(kind):
            earlier = Order.objects.filter(name__startswith=step.channel).count()
            return Order.objects.create(name=f"{step.channel} {number} {kind}", total=earlier)

        def after_commit():
            run.note(number, "committed", create("callback").total)

        create("order")
        for action in step.actions:
            match action:
                case "record":
                    record(room, "now", number)
                case "record now":
                    record_now(room, "now", number)
                case "on_commit":
                    transaction.on_commit(after_commit)
                case "signal":
                    create("signal")
                case _:
                    with suppress(KeyError), transaction.atomic():
                        create(action)
                        record(room, "nested", number)
                        transaction.on_commit(lambda: run.note(number, "nested"))
                        if action == "undone savepoint":
                            raise KeyError
        run.end(step)

    return handle


@pytest.fixture
def _signal():
    def announce(instance, **rest):
        if instance.name.endswith("signal"):
            transaction.on_commit(
                transaction.atomic(lambda: record(f"room:{instance.name[0]}", "saved", instance.name))
            )

    post_save.connect(announce, Order)
    yield
    post_save.disconnect(announce, Order)


def take_results(engine, run):
    with engine.begin() as own:
        rows = own.execute(text("SELECT LEFT(name, 1), name, total FROM shop_order ORDER BY id")).all()
        recorded = own.execute(text("SELECT channel, event_type, payload FROM zzol_outbox_event ORDER BY id")).all()
        for table in ("shop_order", "zzol_outbox_event"):
            own.execute(text(f"DELETE FROM {table}"))
    return {"rows": by_channel(rows), "recorded": by_channel(recorded), "effects": dict(run.effects)}


@pytest.mark.extended
@pytest.mark.usefixtures("_signal")
@pytest.mark.parametrize("seed", [1, 2])
def test_a_backlog_has_the_effects_of_single_transactions(seed, project, engine, redis_client):
    project(**OUTBOX)
    steps = make_steps(seed, ACTIONS)
    blocks = []
    shared = Run(steps)

    def handler(event):
        blocks.append(connection.atomic_blocks[0])
        make_handler(shared)(event.data)

    send(redis_client, steps)
    start(handler, own_transaction=False)
    wait_until(lambda: group_is_done(redis_client))
    results = take_results(engine, shared)
    assert len(set(blocks)) < len(blocks)

    single = Run(steps)
    for step in steps:
        while True:
            with suppress(ValueError, RetryLater):
                with suppress(RejectedError), transaction.atomic():
                    make_handler(single)(step.number)
                break
    assert results == take_results(engine, single)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "expected"), [({"own_transaction": False}, [[1, 2], [3, 4]]), ({}, [[1], [2], [3], [4]])]
)
def test_a_handler_that_has_recorded_is_the_last(options, expected, project, redis_client):
    project(**OUTBOX)
    found = {}

    def handler(event):
        found.setdefault(connection.atomic_blocks[0], []).append(event.data)
        if event.data == 2:
            record("room:A", "billed")

    add_numbers(redis_client, "A", [1, 2, 3, 4])
    start(handler, **options)
    wait_until(lambda: group_is_done(redis_client))
    assert list(found.values()) == expected


@pytest.mark.extended
def test_a_handler_waits_without_an_attempt_and_has_its_own_limit(project, redis_client, engine):
    project(**OUTBOX)
    calls = []

    def handler(event):
        calls.append(event.deliveries)
        Order.objects.create(name="undone")
        raise RetryLater(after=0) if len(calls) <= 3 else ValueError("no")

    add_numbers(redis_client, "A", [1])
    relay = start(handler, max_attempts=2)
    wait_until(lambda: group_is_done(redis_client))
    assert (calls, names(engine), relay.consumer_dead_letters.count()) == ([1, 1, 1, 1, 2], [], 1)


@pytest.mark.extended
def test_an_event_that_always_loses_the_connection_can_be_discarded(project, redis_client, engine):
    project(**OUTBOX)

    def handler(event):
        Order.objects.create(name=event.data)
        if event.data == 2:
            connection.cursor().execute("KILL CONNECTION_ID()")

    add_numbers(redis_client, "A", [1, 2, 3])
    relay = start(handler, max_attempts=1)
    wait_until(relay.retries.list)
    wait_until(lambda: relay.retries.discard([relay.retries.list()[0].id]))
    wait_until(lambda: group_is_done(redis_client))
    assert names(engine) == ["1", "3"]
