"""Redis key names."""

import pytest

from zzol_relay.base.redis.keys import logical_stream, shard_of, stream_keys

pytestmark = pytest.mark.quick


def test_the_stream_name_can_be_read_from_a_stream_key():
    assert [logical_stream(key) for key in stream_keys("app", "room.v2", 3)] == ["room.v2"] * 3


@pytest.mark.parametrize("key", ["room", "zzol:room:0", "zzol:{room}", "zzol:{room:0}:seen:x", ""])
def test_other_keys_are_refused(key):
    with pytest.raises(ValueError, match="not the key"):
        logical_stream(key)


def test_shards_stay_the_same_across_versions():
    assert [shard_of(name, 16) for name in ("A", "ABCD", "방")] == [11, 5, 7]
