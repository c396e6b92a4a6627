"""A rolling deploy from a recent release and its rollback, with backlogs, dead letters and a client."""

import asyncio
import json
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import Peer
from tests.support.outbox import column, execute
from tests.support.releases import COMPATIBLE, ROOT, check_out
from tests.support.streams import check_order, entries, statuses
from tests.support.waiting import until
from tests.upgrades.versions import Version

PEER = Path(__file__).with_name("upgrade_peer.py")
MAX_WAIT = 60

pytestmark = [pytest.mark.upgrades, pytest.mark.release, pytest.mark.timeout(300), ON_ONE_DATABASE]


class Deployment:
    def __init__(self, engine, redis_client):
        self._engine = engine
        self._redis = redis_client
        self.recorded = []
        self.client = None

    async def record(self, version, what):
        self.recorded += await asyncio.to_thread(version, what)

    async def start(self, version):
        """Start a version, and move the client to its hub."""
        previous = self.client
        if previous:
            await previous.cut()
        self.client = await Peer.open(f"ws://127.0.0.1:{version('deploy')}/")
        if previous:
            self.client.positions = previous.positions
            self.client.data = previous.data
        await self.client.ask("connect")
        result = await self.client.subscribe_retrying("A")
        assert result.get("recovered", False) == bool(previous)

    async def settle(self):
        """Wait until each event is handled or dead. Then Redis stops refusing events."""
        finished = (
            "SELECT (SELECT COUNT(*) FROM audited)"
            " + (SELECT COUNT(*) FROM zzol_outbox_event WHERE status = 'DEAD_LETTER')"
            " + (SELECT COUNT(*) FROM zzol_inbox_dead_letter WHERE status = 'DEAD_LETTER')"
        )
        expected = sum(event["channel"] != "room:A" for event in self.recorded)
        await until(lambda: column(self._engine, finished)[0] >= expected, MAX_WAIT)
        for key in self._redis.scan_iter(count=10_000, _type="list"):
            self._redis.delete(key)


def by_channel(events):
    channels = defaultdict(list)
    for event in events:
        channels[event["channel"]].append(event)
    return channels


@pytest.mark.parametrize("commit", COMPATIBLE)
async def test_each_event_is_handled_once_and_in_order(commit, tmp_path, engine, redis_server, redis_client, run_child):
    check_out(commit, tmp_path)
    servers = {"DATABASE_URL": engine.url.render_as_string(hide_password=False), "ZZOL_REDIS_URL": redis_server.url}
    old = Version(run_child(PEER, "old", PYTHONPATH=str(tmp_path), **servers), tmp_path)
    new = Version(run_child(PEER, "new", PYTHONPATH=str(ROOT), **servers), ROOT)
    execute(engine, "CREATE TABLE audited (id INT PRIMARY KEY AUTO_INCREMENT, seen TEXT CHARACTER SET utf8mb4)")
    deployment = Deployment(engine, redis_client)
    old("upgrade")
    await deployment.start(old)

    # The deploy, and then its rollback.
    for leaving, coming in ((old, new), (new, old)):
        await deployment.record(leaving, "dead_letters")
        await deployment.settle()
        assert leaving("replay") == [3, 3]
        await deployment.settle()

        await deployment.record(leaving, "backlog")
        coming("upgrade")
        await deployment.start(coming)
        assert coming("replay_for_both") == [3, 3]
        await deployment.record(coming, "backlog")
        await deployment.record(leaving, "backlog")

        leaving("stop")
        assert coming("replay") == [3, 3]
        await deployment.settle()

    expected = by_channel(deployment.recorded)
    await deployment.client.has(*(event["data"] for event in expected.pop("room:A")))
    await deployment.client.cut()
    old("stop")
    assert statuses(engine) == {"PUBLISHED": len(deployment.recorded)}
    check_order(entries(redis_client, "order"))

    audited = [json.loads(seen) for seen in column(engine, "SELECT seen FROM audited ORDER BY id")]
    handled = by_channel(event for _, _, event in audited)
    assert handled == expected
    for handler, is_replayed, event in audited:
        replayer = event["channel"].partition("-")[2]
        assert is_replayed == bool(replayer)
        assert replayer in ("", "both", handler)
