"""An event that is newer than the consumer's version of its type waits for a release that knows it."""

import pytest

from tests.support.consumers import add_numbers, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter

pytestmark = ON_ONE_DATABASE

OLD = {"types": ["order.paid"], "versions": {"order.paid": 1}}


@pytest.fixture
def old(start_consumer, redis_client, effects):
    add_numbers(redis_client, "A", [1], type="order.strange", schemaversion="2")
    add_numbers(redis_client, "A", [2], schemaversion="2")
    add_numbers(redis_client, "A", [3])
    add_numbers(redis_client, "B", [1])
    relay = start_consumer(declare=OLD, max_attempts=1)
    wait_until(lambda: relay.retries.count() and effects.of("B"))
    return relay


def test_only_its_channel_waits_and_the_next_release_handles_it(old, start_consumer, effects):
    (finding,) = [each for each in old.diagnose() if each.name == "waiting:billing"]
    assert "for a newer release" in finding.problem
    assert old.retries.discard(DeadLetterFilter()) == 0
    assert effects.of("A") == []
    old.stop()
    start_consumer(declare=OLD | {"versions": {"order.paid": 2}}, max_attempts=1)
    wait_until(lambda: effects.of("A") == [2, 3])


@pytest.mark.extended
def test_an_operator_can_discard_it_by_its_id(old, redis_client, effects):
    old.retries.discard([each.id for each in old.retries.list()])
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [3]
