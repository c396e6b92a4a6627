"""A new consumer must choose its start if it seems to be an existing consumer under a new name."""

# ruff: noqa: F811

import pytest

from tests.support.consumer_losses import quick, shop  # noqa: F401 - fixtures
from tests.support.consumers import group_info, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("effects", "quick")]


@pytest.fixture
def here(shop, effects):
    here = shop()
    here.old = here.consume()
    here.record("A", [1])
    effects.wait_for(1)
    return here


def start(here, *names):
    relay = here.make()
    for name in names:
        relay.consumer(name, stream="orders")(write)
    return relay.start()


@pytest.mark.parametrize(("choice", "expected"), [("end", [1, 2]), ("begin", [1, 1, 2])])
def test_it_waits_for_an_explicit_start(here, effects, choice, expected):
    here.old.stop()
    renamed = start(here, "invoices")
    wait_until(lambda: any("no running process declares billing" in each.problem for each in renamed.diagnose()))
    assert 'pass start="end"' in renamed.health().problems[0]
    assert group_info(here.redis, "invoices") is None
    renamed.stop()

    here.consume(name="invoices", declare={"start": choice})
    here.record("A", [2])
    wait_until(lambda: effects.of("A") == expected)


@pytest.mark.parametrize("old_runs", ["in this process", "in another process"])
def test_an_additional_consumer_starts_at_the_beginning(here, effects, old_runs):
    if old_runs == "in this process":
        here.old.stop()
        start(here, "billing", "invoices")
    else:
        start(here, "invoices")
    effects.wait_for(2)


def test_an_existing_consumer_needs_no_start(here, effects):
    here.consume(name="invoices", declare={"start": "end"}).stop()
    here.old.stop()
    start(here, "billing")
    here.record("A", [2])
    effects.wait_for(2)
