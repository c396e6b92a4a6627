"""A shard for tests of ``ShardReader`` that use only Redis."""

from unittest import mock

from zzol_relay.consumers.shard_reader import ConsumerShard
from zzol_relay.recovery.losses.shard_state import ShardState


def shard_without_database(group):
    safeguards = mock.AsyncMock(must_resume=lambda key: False, offset=lambda key: "")
    safeguards.missing_events = mock.Mock(**{"rows.find": lambda *_: iter(())})
    store = mock.Mock(bookmarks=lambda key: {}, known=lambda key: ShardState(), horizon=lambda consumer, key: "")
    store.consumers_with = lambda handler: set()
    return ConsumerShard(0, group, safeguards, store)
