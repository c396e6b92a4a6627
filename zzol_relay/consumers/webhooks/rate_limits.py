"""Determine whether a backend's 429 responses apply to every request, or only to certain channels.

A 429 is first taken to apply to everyone: the worker backs off, ``Retry-After`` pauses all requests, and the channels
keep sharing a request, because splitting it would use up more of the backend's quota.

If a channel is refused repeatedly, probes (requests without events) follow the refusal immediately. A backend that
counts requests refuses them too. If it accepts them, the request's channels are *isolated*: each gets its own requests
until one is accepted.

Probes must not add to the load of a backend that limits everyone, so they replace the next requests.

A backend's quota may not count probes, and separate requests would use it up much faster. So if several isolated
channels are refused in a row, the limit is again taken to apply to everyone, and no channel is isolated for a while.
"""

from __future__ import annotations

import time
from collections import Counter
from enum import Enum, auto

from zzol_relay.consumers.webhooks.requests import MaySend, Request, WebhookClient, WebhookError

_REFUSALS_BEFORE_PROBES = 3
_PROBES = 2
"""A single probe could get through just because the backend's quota has been replenished."""
_CHANNELS_THAT_MEAN_EVERYONE = 5
_NO_ISOLATION_SECONDS = 120.0
_MAX_CHANNELS = 10_000


class Limited(Enum):
    """Which requests the backend seems to limit."""

    EVERYONE = auto()
    SEVERAL_CHANNELS = auto()
    """The backend accepts probes, but may be refusing the events of every channel."""
    ONE_CHANNEL = auto()


class RateLimits:
    """Tracks the channels for which one webhook's backend has responded with 429."""

    def __init__(self, client: WebhookClient) -> None:
        self._client = client
        self._refusals: Counter[str] = Counter()
        self._isolated: set[str] = set()
        # The channels of the last refused request, unless a request has been accepted since.
        self._last_refused: set[str] = set()
        self._refused_in_a_row: set[str] = set()
        """The isolated channels that have been refused since a request was last accepted."""
        self._no_isolation_until = 0.0
        self._skipped_errors: list[WebhookError] = []

    def skip_request(self) -> WebhookError | None:
        """If a probe has replaced the next request, return the error to report instead of sending it."""
        return self._skipped_errors.pop() if self._skipped_errors else None

    def after_acceptance(self, channels: set[str]) -> None:
        self._last_refused = set()
        self._refused_in_a_row.clear()
        self._isolated -= channels
        for channel in channels:
            self._refusals.pop(channel, None)

    async def after_refusal(self, channels: set[str], error: WebhookError, may_probe: MaySend) -> Limited:
        """Classify a 429 response, and apply its ``Retry-After`` to all requests unless only one channel is limited."""
        involved = channels | self._last_refused
        self._last_refused = channels
        is_isolated = channels <= self._isolated
        if is_isolated and len(involved) == 1:
            return Limited.ONE_CHANNEL
        self._client.back_off(error.retry_after)
        if is_isolated:
            self._refused_in_a_row |= channels
            if len(self._refused_in_a_row) < _CHANNELS_THAT_MEAN_EVERYONE:
                return Limited.SEVERAL_CHANNELS
            self._isolated.clear()
            self._refused_in_a_row.clear()
            self._no_isolation_until = time.monotonic() + _NO_ISOLATION_SECONDS
        if time.monotonic() < self._no_isolation_until:
            return Limited.EVERYONE
        if self._count_refusal(channels) and await self._accepts_probes(error, may_probe):
            self._isolated |= channels
            return Limited.SEVERAL_CHANNELS
        return Limited.EVERYONE

    def _count_refusal(self, channels: set[str]) -> bool:
        """Count a refusal for each channel, and return whether probes are due."""
        # A channel whose event is discarded, or whose shard moves to another process, is never removed otherwise.
        if len(self._refusals) + len(self._isolated) > _MAX_CHANNELS:
            self._refusals.clear()
            self._isolated.clear()
        self._refusals.update(channels)
        if all(self._refusals[channel] < _REFUSALS_BEFORE_PROBES for channel in channels):
            return False
        for channel in channels:
            del self._refusals[channel]
        return True

    async def _accepts_probes(self, refusal: WebhookError, may_probe: MaySend) -> bool:
        self._skipped_errors += [refusal] * _PROBES
        for sent in range(1, _PROBES + 1):
            if not await may_probe():
                return False
            error = await self._client.post(Request.of([]), ignores_pause=True)
            if error is not None:
                # Skipping requests saves nothing during a pause, so add another pause for each probe.
                self._client.back_off((1 + sent) * error.retry_after)
                return False
        return True
