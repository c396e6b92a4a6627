"""A retention of 0 in a shard's hash means "for ever", unless a consumer group has caused it."""

import pytest

from zzol_relay.base.redis.scripts import read_script

SCRIPT = read_script("zzol_relay.base.deployment.redis", "trimming.lua")


@pytest.fixture
def set_trimming(redis_client):
    redis_client.xgroup_create("stream", "others", "0", mkstream=True)
    redis_client.hset("shard", "retention_ms", 0)
    return lambda trim_ms: redis_client.eval(SCRIPT, 2, "stream", "shard", trim_ms, trim_ms)


def test_a_shard_with_a_group_from_format_13_is_still_trimmed(set_trimming, redis_client):
    assert set_trimming(600_000) == [1, "600000"]
    redis_client.xgroup_destroy("stream", "others")
    assert set_trimming(600_000) == [0, "600000"]


def test_a_retention_of_for_ever_is_kept_beside_a_group(set_trimming):
    set_trimming(0)
    assert set_trimming(600_000) == [1, "0"]
