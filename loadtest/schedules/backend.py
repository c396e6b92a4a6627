"""A simulated webhook backend. It replaces the HTTP client so that request durations follow the simulated clock."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple
from unittest import mock

from loadtest.schedules.ledger import Ledger, Overlap
from loadtest.schedules.servers import Database
from loadtest.schedules.steps import Policies
from zzol_relay import Relay
from zzol_relay.base.http_client import Endpoint, Response


class _Request(NamedTuple):
    numbers: Sequence[int]
    sender: asyncio.AbstractEventLoop
    ends_at: float

    @property
    def is_open(self) -> bool:
        """Whether the request is in flight. False once its sender has exited, as no other process can know about it."""
        return time.time() < self.ends_at and not self.sender.is_closed()


class Backend:
    """The backend shared by all processes.

    It is idempotent, as the documentation requires, and records overlapping requests for a channel in the ledger.
    """

    def __init__(self, database: Database, ledger: Ledger) -> None:
        self.is_broken = False
        self.latency = 0
        """How many seconds the backend takes to respond when it accepts events."""
        self._database = database
        self._ledger = ledger
        self._applied: set[int] = set()
        self._requests: list[_Request] = []

    def declare(self, relay: Relay, policies: Policies) -> None:
        url = "http://backend.invalid"
        relay.webhook(
            "effects",
            stream="room",
            url=url,
            secret="5c" * 32,
            on_dead_letter=policies.on_dead_letter,
            on_replay=policies.on_replay,
        )

    @contextmanager
    def receiving(self) -> Iterator[None]:
        with mock.patch.object(Endpoint, "notify", self._respond):
            yield

    async def _respond(self, body: bytes, headers: Mapping[str, str]) -> Response:
        numbers = [event["data"] for event in json.loads(body)["events"]]
        request = _Request(numbers, asyncio.get_running_loop(), time.time() + self.latency)
        self._requests = [each for each in self._requests if each.is_open]
        for earlier in self._requests:
            self._note_overlaps(earlier, request)
        new = [number for number in numbers if number not in self._applied]
        if new and self.is_broken:
            return Response(500, {}, b"")
        for number in new:
            self._database.rows(f"INSERT INTO effect (number) VALUES ({number})")
            self._applied.add(number)
        if numbers:
            self._requests.append(request)
            await asyncio.sleep(self.latency)
        return Response(200, {}, b"")

    def _note_overlaps(self, earlier: _Request, later: _Request) -> None:
        busy = self._first_by_channel(earlier)
        is_one_process = earlier.sender is later.sender
        for channel, number in self._first_by_channel(later).items():
            if channel in busy:
                self._ledger.overlaps.append(Overlap(busy[channel], number, time.time(), is_one_process))

    def _first_by_channel(self, request: _Request) -> dict[str, int]:
        """Return each channel's first event number. Skip keyless events, which are unordered and may overlap."""
        events = (self._ledger.events[number] for number in reversed(request.numbers))
        return {event.channel: event.number for event in events if event.has_key}
