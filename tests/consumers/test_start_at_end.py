"""A new consumer with ``start="end"`` begins where the stream ended when its relay started."""

import threading

import pytest

from tests.support.consumers import KEY, add_numbers, group_info, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.consumers.redis.group import Group

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def test_events_that_arrive_before_the_group_can_be_created_are_handled(
    start_consumer, redis_client, effects, monkeypatch
):
    is_reachable = threading.Event()
    exists = Group.exists

    async def exists_if_reachable(group):
        if not is_reachable.is_set():
            raise BrokerUnavailableError("Redis cannot be reached")
        return await exists(group)

    monkeypatch.setattr(Group, "exists", exists_if_reachable)
    add_numbers(redis_client, "A", [1, 2])
    start_consumer(declare={"start": "end"})
    add_numbers(redis_client, "A", [3, 4])
    is_reachable.set()
    wait_until(lambda: group_is_done(redis_client))
    assert effects.of("A") == [3, 4]


@pytest.mark.parametrize("last_id", ["7-0", "99999999999999-0"])
def test_a_group_starts_at_the_last_entry_if_the_ids_do_not_follow_the_clock(start_consumer, redis_client, last_id):
    redis_client.xadd(KEY, {"data": "old"}, id=last_id)
    start_consumer(declare={"start": "end"})
    wait_until(lambda: group_info(redis_client))
    info = group_info(redis_client)
    assert (info["last-delivered-id"], info["entries-read"]) == (last_id, None)
