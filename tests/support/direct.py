"""Publishers of direct events, and events for them."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from tests.support.telemetry_recorder import TelemetryRecorder
from tests.support.timeouts import relaxed_settings
from zzol_relay import Event, Settings, Stream
from zzol_relay.base.events.event_defaults import complete
from zzol_relay.direct.redis.publisher import DirectPublisher, SyncDirectPublisher
from zzol_relay.embedded import RedisServer
from zzol_relay.telemetry import DirectCircuitChanged


def tap(number: int = 0, room: str | None = "A", **changes: Any) -> Event:
    fields = {"channel": f"room:{room}" if room else "room", "type": "tap", "data": {"n": number}}
    return Event(**fields | changes)


def has_closed(fact: Any) -> bool:
    """Whether the circuit breaker has closed again."""
    return isinstance(fact, DirectCircuitChanged) and not fact.open


def _settings(url: str, **options: Any) -> Settings:
    given = {"reconnect_delay": 0.02, "reconnect_delay_max": 0.1, **options}
    return relaxed_settings(redis_url=url, **given)


def _by_name(streams: tuple[Stream, ...]) -> dict[str, Stream]:
    return {stream.name: stream for stream in streams or (Stream(name="room"),)}


class AsyncPublisher(DirectPublisher):
    """Publishes from asyncio. ``facts`` has its telemetry."""

    def __init__(self, url: str, *streams: Stream, **options: Any) -> None:
        self.facts = TelemetryRecorder()
        super().__init__(_settings(url, **options), _by_name(streams), complete, self.facts)

    async def available(self) -> None:
        """Wait until the circuit breaker is closed."""
        await asyncio.to_thread(self.facts.wait_until, self._is_closed)

    def _is_closed(self) -> bool:
        changes = self.facts.of(DirectCircuitChanged)
        return not changes or not changes[-1].open


class SyncPublisher(SyncDirectPublisher):
    """Publishes from any thread. ``facts`` has its telemetry."""

    def __init__(self, url: str, *streams: Stream, **options: Any) -> None:
        self.facts = TelemetryRecorder()
        super().__init__(_settings(url, **options), _by_name(streams), complete, self.facts)


@pytest.fixture
async def publisher(redis_server: RedisServer) -> AsyncIterator[Callable[..., AsyncPublisher]]:
    """``publisher(*streams, url=redis_server.url, **settings)`` makes an ``AsyncPublisher``, closed after the test.

    By default there is one stream ``room`` with one shard.
    """
    made: list[AsyncPublisher] = []

    def make(*streams: Stream, url: str = redis_server.url, **options: Any) -> AsyncPublisher:
        made.append(AsyncPublisher(url, *streams, **options))
        return made[-1]

    yield make
    for each in made:
        await each.close()
