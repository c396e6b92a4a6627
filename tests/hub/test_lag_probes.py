"""``Limits.lag_seconds`` on a simulated link with an unlimited buffer, like that of a proxy."""

import json
import random
from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.support.waiting import until
from zzol_relay import ConfigurationError
from zzol_relay.hub import Limits
from zzol_relay.hub.clients.lag_probes import ProbedClient
from zzol_relay.hub.control.server_subscriptions import _buffering
from zzol_relay.hub.stalls import StallGuard
from zzol_relay.hub.wire.codecs import codec_of
from zzol_relay.hub.wire.connection import Frames

FRAME_BYTES = 600
NEEDED_BANDWIDTH = 20 * FRAME_BYTES


class Link:
    """A connection with its own clock. ``received`` has each message with its age on arrival."""

    buffered = 0
    closed = False

    def __init__(self):
        self.now = 0.0
        self.bandwidth = 100 * NEEDED_BANDWIDTH
        self.round_trip = 0.05
        self.answers_pings = True
        self.received = []
        self.client = ProbedClient(
            "id", self, codec_of(binary=False), Limits(lag_seconds=0.25), Mock(stall=StallGuard())
        )
        self.client.connected = True
        self.client._schedule_backlog_retry = Mock()
        self._busy_until = 0.0
        self._in_flight = deque()

    def write(self, frames):
        for message in frames.messages:
            self._busy_until = max(self._busy_until, self.now) + len(message) / self.bandwidth
            self._in_flight.append((self._busy_until + self.round_trip, json.loads(message)))

    def send(self, name, *, latest):
        message = json.dumps([name, self.now]).ljust(FRAME_BYTES if latest else 0).encode()
        self.client.write(Frames([message], kinds={0: "frame"} if latest else {}))

    def wait(self, seconds):
        for _ in range(round(seconds * 100)):
            self.client.flush()
            self.client._retry_backlog()
            self.now += 0.01
            while self._in_flight and self._in_flight[0][0] <= self.now:
                _, message = self._in_flight.popleft()
                if message:
                    self.received.append((message[0], self.now - message[1]))
                elif self.answers_pings:
                    self.client.note_pong()

    def play(self, seconds):
        """Send 20 frames per second, and return the ages of the messages that arrive meanwhile."""
        earlier = len(self.received)
        for _ in range(round(seconds * 20)):
            self.send("frame", latest=True)
            self.wait(0.05)
        return [age for _, age in self.received[earlier:]]


@pytest.fixture
def link(monkeypatch):
    link = Link()
    monkeypatch.setattr("zzol_relay.hub.clients.lag_probes.time", SimpleNamespace(monotonic=lambda: link.now))
    return link


@pytest.mark.parametrize("round_trip", [0.01, 0.1, 0.3])
def test_a_client_with_half_the_bandwidth_gets_fresh_frames(link, round_trip):
    link.bandwidth = NEEDED_BANDWIDTH / 2
    link.round_trip = round_trip
    ages = link.play(120)
    assert max(ages) < 2
    assert len(ages) > 120 * 8


@pytest.mark.parametrize("share", [0.1, 0.15])
def test_the_delay_of_a_very_slow_client_does_not_grow(link, share):
    link.bandwidth = NEEDED_BANDWIDTH * share
    assert max(link.play(90)) < 1 / share


def test_a_distant_client_gets_every_frame(link):
    link.round_trip = 0.8
    link.play(30)
    link.wait(1)
    assert len(link.received) == 30 * 20
    assert link.client.pings <= 30 * 4


@pytest.mark.parametrize("round_trip", [0.4, 0.8, 1.8])
def test_the_baseline_follows_a_permanent_change_of_the_round_trip(link, round_trip):
    link.play(5)
    link.round_trip = round_trip
    link.play(10)
    assert len(link.play(10)) == pytest.approx(200, abs=1)
    link.round_trip = 0.05
    link.play(5)
    link.bandwidth = NEEDED_BANDWIDTH / 2
    assert max(link.play(20)) < 2


def test_the_final_frame_arrives_even_without_pongs(link):
    link.answers_pings = False
    link.play(60)
    link.send("final", latest=True)
    link.wait(2.2)
    assert link.received[-1][0] == "final"
    assert link.client.pings < 10


@pytest.mark.parametrize("seed", range(5))
async def test_ordinary_events_arrive_in_order_and_before_the_pong_that_confirms_them(link, seed):
    chance = random.Random(seed)
    confirming_pings = []
    note_pong = link.client.note_pong

    def events():
        return [name for name, _ in link.received if name != "frame"]

    def check_pong():
        note_pong()
        assert sum(ping <= link.client.pongs for ping in confirming_pings) <= len(events())

    link.client.note_pong = check_pong
    for number in range(100):
        link.bandwidth = NEEDED_BANDWIDTH * chance.choice([0.3, 0.5, 2])
        link.send(number, latest=False)
        confirming_pings.append(link.client.ping())
        link.play(chance.uniform(0, 1))
    link.wait(10)
    assert events() == list(range(100))
    assert link.client.pongs == link.client.pings


@pytest.mark.parametrize("holds_ping", [False, True])
async def test_a_probe_overtakes_neither_the_connect_reply_nor_a_ping_held_for_it(link, holds_ping):
    client = link.client
    client.connected = False
    with _buffering(client) as held:
        link.send("frame", latest=True)
        if holds_ping:
            client.ping()
    client.connected = True
    reply = {"id": 1, "connect": {"pong": True}}
    client.reply(reply)
    for frames in held:
        client.write(frames)
    client.flush()
    expected = [reply, ["frame", 0], {}] if holds_ping else [reply, {}, ["frame", 0]]
    assert [message for _, message in link._in_flight] == expected


@pytest.mark.parametrize("adapter", ["websockets", "listener", "asgi"])
@pytest.mark.parametrize(("lag_seconds", "latest", "pings"), [(0, "frame", 0), (0.25, None, 0), (0.25, "frame", 1)])
async def test_the_hub_probes_only_with_the_option_and_latest_events(serve, adapter, lag_seconds, latest, pings):
    server = await serve(adapter, lag_seconds=lag_seconds)
    peer = await server.peer("A")
    server.hub.send("room:A", 1, latest=latest)
    await peer.has(1)
    assert peer.pings == pings
    (client,) = server.hub.clients
    await until(lambda: client.pongs == pings)


def test_lag_seconds_is_a_duration_or_zero():
    assert Limits(lag_seconds="250ms").lag_seconds == 0.25
    assert Limits(lag_seconds="0") == Limits()
    with pytest.raises(ConfigurationError, match="lag_seconds"):
        Limits(lag_seconds=-1)
