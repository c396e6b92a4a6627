"""The metrics of 676a3a6 and 0.1."""

from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from websockets.asyncio.server import serve

import zzol_relay.metrics
from tests.support.hub import Peer
from zzol_relay import ConfigurationError, Settings, migrate
from zzol_relay.compat.telemetry import HubDetached, HubRefusedInStream
from zzol_relay.core.telemetry import EntriesMissed, HubClosed, HubSubscribed, ListenerFailed
from zzol_relay.metrics import Metrics

pytestmark = pytest.mark.upgrades

KEY = {"stream_key": "zzol:{room:0}"}
ROOM = {"stream": "room"}


async def test_the_switch_adds_the_old_names_and_labels(sqlite_engine, make_relay, monkeypatch):
    migrate(sqlite_engine)
    relay = make_relay(sqlite_engine, start=False, worker=False)
    today = Metrics(CollectorRegistry()).attach(relay).registry
    monkeypatch.setenv("ZZOL_OLD_METRICS", "yes")
    assert Settings.load() == Settings()
    with pytest.warns(DeprecationWarning, match="ZZOL_OLD_METRICS"):
        metrics = Metrics(CollectorRegistry()).attach(relay)
    value = metrics.registry.get_sample_value
    async with (
        relay,
        relay.hub("room", tokens=None, anonymous=True) as hub,
        serve(hub.websocket_handler, "127.0.0.1", 0, **hub.websocket_options) as server,
    ):
        peer = await Peer.open(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/")
        await peer.ask("connect")
        await peer.subscribe("A")
        await peer.ask("subscribe", channel="other:A")
        await relay.publish("room:A", "t", 1)
        await peer.has(1)
        assert value("zzol_hub_connections", ROOM) == value("zzol_hub_attached_total", ROOM | {"how": "fresh"}) == 1
        assert value("zzol_hub_refused_total", {"stream": "", "reason": "unknown_channel"}) == 1
        assert value("zzol_tail_entries_total", KEY) == value("zzol_subscription_entries_total", KEY) == 1
        for name in ("lag_entries", "lag_seconds", "last_read_timestamp_seconds", "silent_seconds"):
            assert value(f"zzol_tail_{name}", KEY) is not None
        assert value("zzol_tail_deaf_readers") == 0
        assert today.get_sample_value("zzol_hub_connections") == 1
        await peer.cut()
        await relay.facts.until(HubClosed)
    assert value("zzol_hub_detached_total", ROOM | {"reason": "left"}) == 1

    # What the clients of the protocol attach cause.
    for event in (HubSubscribed("room", "fresh"), HubDetached("room", "slow"), HubRefusedInStream("token", "room")):
        metrics(event)
    metrics(EntriesMissed(KEY["stream_key"], 3))
    metrics(ListenerFailed("room", "error"))
    assert value("zzol_hub_detached_total", ROOM | {"reason": "slow"}) == 1
    assert value("zzol_hub_refused_total", ROOM | {"reason": "token"}) == 1
    assert (value("zzol_tail_missed_total", KEY), value("zzol_tail_listener_errors_total", ROOM)) == (3, 1)
    assert value("zzol_hub_connections", ROOM) == 0
    assert not [name for name in (b"_tail_", b"attached", b"detached") if name in generate_latest(today)]


def test_the_switch_can_be_off_or_wrong(monkeypatch):
    monkeypatch.setenv("ZZOL_OLD_METRICS", "false")
    assert b"_tail_" not in generate_latest(Metrics(CollectorRegistry()).registry)
    monkeypatch.setenv("ZZOL_OLD_METRICS", "perhaps")
    with pytest.raises(ConfigurationError, match="ZZOL_OLD_METRICS"):
        Metrics(CollectorRegistry())


def test_anything_that_is_watched_can_be_attached():
    with pytest.warns(DeprecationWarning, match="Watched"):

        class Mine(zzol_relay.metrics.Watched):
            def observe(self, observer):
                observer(ListenerFailed("room", "error"))

            def gauges(self):
                return SimpleNamespace(by_status={"PENDING": 4}, oldest_unpublished_age=2.0, last_published_at=None)

            def errors(self):
                return {"observer": 0, "hook": 5}

            def tails(self):
                return ()

    with pytest.warns(DeprecationWarning, match="Pass the Relay"):
        value = Metrics(CollectorRegistry()).attach(Mine()).registry.get_sample_value
    assert value("zzol_outbox_backlog", {"status": "PENDING"}) == 4
    assert value("zzol_hook_errors_total") == 5
    assert value("zzol_subscription_listener_errors_total", ROOM) == 1
