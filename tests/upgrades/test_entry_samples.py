"""Samples of Redis entries and keys, as literal bytes. Never edit a sample: users' servers contain such data."""

import time
from contextlib import closing

import msgspec
import pytest
import redis

from zzol_relay import Settings
from zzol_relay.base.redis.entry import Entry, ids_before_republish
from zzol_relay.hub.control.server_subscriptions import Options
from zzol_relay.hub.redis.announcements import Directive
from zzol_relay.hub.redis.confirmations import Confirmations
from zzol_relay.outbox.redis.hints import HintReader
from zzol_relay.projections.redis.store import ProjectionStore

pytestmark = pytest.mark.upgrades


def test_a_republished_entry_names_its_earlier_entries():
    entry = Entry("1798400009000-0", [b"restored", b"true", b"restoredfrom", b"1798400005000-2 1798400000000-0"])
    assert ids_before_republish(entry) == ["1798400005000-2", "1798400000000-0"]


def test_a_hint_ends_the_wait_of_an_idle_worker(redis_server, redis_client):
    redis_client.xadd("zzol:wake", {"": ""}, id="1798916400000-0")
    with closing(HintReader(Settings(redis_url=redis_server.url), longest_wait=3600)) as reader:
        reader.wait(3600)
        assert reader.is_available


def test_a_directive_asks_for_confirmation():
    stored = b'{"action":"block","id":"5f0c1e9a7b3d2c48","user":"eve","confirm":true}'
    assert msgspec.json.decode(stored, type=Directive).confirm


def test_a_subscription_keeps_where_it_starts():
    stored = b'{"action":"subscribe","id":"5f0c","user":"eve","channel":"guild:A","entry":"17-2","start_offset":41}'
    directive = msgspec.json.decode(stored, type=Directive)
    assert (directive.entry, directive.start_offset) == ("17-2", 41)
    assert msgspec.json.decode(b'{"id":"5f0c","start_offset":41}', type=Options) == Options(id="5f0c", start_offset=41)


async def test_confirmations_are_read(redis_server, redis_client):
    reports = {"s01": '{"name":"a","confirms":true}', "s02": '{"name":"b","confirms":true}', "s03": '{"name":"1.11"}'}
    redis_client.zadd("zzol:{hubs}", dict.fromkeys(reports, 9_000_000_000_000))
    redis_client.hset("zzol:{hubs}:reports", mapping=reports)
    redis_client.set("zzol:{hubs}:confirmed:5f0c1e9a7b3d2c48:s01", 1)

    async def run(*commands):
        with redis.Redis.from_url(redis_server.url, protocol=2) as client:
            # The hub reads unparsed replies.
            client.response_callbacks.clear()
            return [client.execute_command(*command) for command in commands]

    confirmations = Confirmations("zzol", run)
    hubs = await confirmations.confirming_hubs()
    assert hubs == {"s01": "a", "s02": "b"}
    assert await confirmations.wait("5f0c1e9a7b3d2c48", hubs, deadline=time.monotonic(), own=set) == ["s02"]


async def test_a_snapshot_says_when_it_was_rewound(redis_server, redis_client):
    header = '{"epoch":"5f0c1e9a7b3d2c48","basis":[1800000000000,4],"position":"1800000009000-0","saved":1800000010000}'
    notes = f'{{"header":{header},"shards":1,"began":"","seen":null,"count":7,"rewound_at":1800000005000}}'
    redis_client.hset("zzol:{room:0}:projection:totals:1", mapping={"snapshot": header, "notes": notes, "state:A": "3"})
    with closing(ProjectionStore(Settings(redis_url=redis_server.url), "totals", 1)) as store:
        metadata, states = await store.read("zzol:{room:0}")
    assert (metadata.rewound_at, states) == (1_800_000_005_000, {"A": b"3"})
