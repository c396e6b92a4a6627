"""Subscriptions to the stream ``room``, without a relay."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from tests.support.telemetry_recorder import TelemetryRecorder
from tests.support.timeouts import relaxed_settings
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import Entry, Stream, Subscription
from zzol_relay.embedded import RedisServer
from zzol_relay.subscriptions.subscription import Feed, Loss

KEY = "zzol:{room:0}"


class Heard:
    """A listener that keeps all entries, so that a test can wait for them."""

    def __init__(self) -> None:
        self.numbers: list[int] = []
        self.entries: list[Entry] = []
        self.batches = 0

    def __call__(self, stream: str, entries: Sequence[Entry]) -> None:
        assert stream == "room"
        self.batches += 1
        self.entries += entries
        self.numbers += [int(entry.data) for entry in entries]

    async def wait(self, count: int, timeout: float = MAX_WAIT) -> list[int]:
        await until(lambda: len(self.numbers) >= count, timeout)
        return self.numbers


def add(client: Any, *numbers: int, key: str = KEY, id: str = "*") -> None:
    for number in numbers:
        client.xadd(key, {"id": f"e{number}", "type": "t", "data": str(number)}, id=id)


class Reading(Subscription):
    """``feed`` has the readers."""

    def __init__(self, feed: Feed, listener: Any, on_loss: Callable[[Loss], None], batch: bool = False) -> None:
        super().__init__(feed, [listener], on_loss, batch=batch)
        self.feed = feed


@pytest.fixture
def heard() -> Heard:
    """The listener of ``subscription``."""
    return Heard()


@pytest.fixture
def subscription(redis_server: RedisServer, heard: Heard, facts: TelemetryRecorder) -> Callable[..., Reading]:
    """``subscription(url=redis_server.url, shards=1, listener=heard, on_loss=…, **settings)``. It is not started.

    ``facts`` gets its telemetry.
    """

    def make(
        url: str = redis_server.url,
        shards: int = 1,
        listener: Any = heard,
        on_loss: Callable[[Loss], None] = lambda loss: None,
        batch: bool = False,
        **options: Any,
    ) -> Reading:
        given = {"reconnect_delay": 0.02, "reconnect_delay_max": 0.1, **options}
        settings = relaxed_settings(redis_url=url, **given)
        return Reading(Feed(settings, Stream(name="room", shards=shards), facts), listener, on_loss, batch)

    return make
