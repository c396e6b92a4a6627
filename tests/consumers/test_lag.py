"""The number of unread entries that a consumer group reports."""

from tests.support.consumers import KEY, add_numbers
from zzol_relay.base.redis.info import STREAM_STATE, group_lag


def lag(redis_client):
    _, _, (group,) = redis_client.eval(STREAM_STATE, 1, KEY)
    return group_lag(*group).lag


def test_a_group_that_has_read_the_last_entry_has_no_lag(redis_client):
    ids = add_numbers(redis_client, "A", range(1, 6))
    redis_client.execute_command("XGROUP", "CREATE", KEY, "billing", ids[2], "ENTRIESREAD", 3)
    assert lag(redis_client) == 2
    # Redis 7.0 and 7.2 come back from a restart with an outdated count of the entries that the group has read.
    redis_client.execute_command("XGROUP", "SETID", KEY, "billing", ids[-1], "ENTRIESREAD", 3)
    assert lag(redis_client) == 0
