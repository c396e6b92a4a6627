"""Sends the events of a webhook, and finds out whether a poison message or the backend has caused a failure.

A status code does not distinguish a bad event from a wrong secret or a broken server. An empty list of events cannot be
bad, so it serves as a health *probe*. But one URL may be several servers: with round-robin between a healthy and an
unhealthy one, the events may always reach the unhealthy server, and the probe the healthy one.

So the sender compares series of requests. It attributes a failure to the events in two cases:

1. The backend is healthy: it accepts several probes in a row, and has not failed a good request recently.
2. It is flaky, but the events fail several times in a row while it accepts at least half of the probes.

Both series are longer if the failure would make a dead letter. With one unhealthy server of two, chosen at random, a
good event fails 12 times in a row once in 4,096 cases.

While the backend is flaky, a failed request is repeated at once, so that another server gets it. One that gets no
response, 502 or 504 is not repeated at once, and counts only if all probes are accepted.

A *send* is one HTTP request. An *attempt*, which counts towards ``max_attempts``, includes its immediate resends.
"""

from __future__ import annotations

import dataclasses
import itertools
import time
from collections.abc import Sequence
from enum import Enum, auto

from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.webhooks.requests import Request, WebhookClient, WebhookError

_FLAKY_SECONDS = 30.0
"""Seconds for which a backend is flaky after it has failed a good request and accepted another."""
_MAX_SENDS = 4
_MAX_SENDS_BEFORE_DEAD_LETTER = 12
"""How often in a row events are sent to a flaky backend."""
_PROBE_COUNTS = (2, 3)
"""How many probes follow a failure, alternating. With a fixed number, each retry could reach the same server."""
_PROBES_BEFORE_DEAD_LETTER = 8
_HEALTHY_TTL_SECONDS = 10.0
"""For this many seconds after the long series of probes was accepted, a short series is enough."""
_REMEMBERED_REQUESTS = 1000


class Penalty(Enum):
    """What it costs the events if they have caused the failure."""

    NOTHING = auto()
    """They are sent again in smaller requests."""
    ATTEMPT = auto()
    """The failure counts towards ``max_attempts``."""
    INPUT = auto()
    """The event is an input (a message from a client). It is a dead letter if the backend refuses its content."""
    LAST_ATTEMPT = auto()
    """The event becomes a dead letter."""

    def is_dead_letter(self, error: WebhookError) -> bool:
        return self is Penalty.LAST_ATTEMPT or (self is Penalty.INPUT and error.refuses_content)


class Cause(Enum):
    """Why a request has failed."""

    UNREACHED = auto()
    """The backend has not looked at the events."""
    DOWN = auto()
    """The backend accepts no request at all. One of the events may have made it so."""
    LATER = auto()
    """A transient failure. The backend accepts some requests, but defers these events or fails for no clear reason."""
    EVENTS = auto()
    """The backend works, and fails on one of these events: a poison message."""


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    error: WebhookError
    cause: Cause


class WebhookSender:
    """Sends events, and tracks the backend's health. No resend starts later than ``timeout`` after the first
    request."""

    def __init__(self, client: WebhookClient, timeout: float) -> None:
        self._client = client
        self._timeout = timeout
        self._is_down = False
        self._flaky_until = 0.0
        self._healthy_until = 0.0
        self._probe_counts = itertools.cycle(_PROBE_COUNTS)
        # The ids of requests that have failed, the oldest first.
        self._failed: dict[str, None] = {}

    async def send(self, events: Sequence[InboundEvent], penalty: Penalty) -> Failure | None:
        """Send the events together. Returns why the backend has not accepted them."""
        was_down = self._is_down
        errors = await self._send_with_resends(Request.of(events), penalty)
        if not errors:
            return None
        error = errors[-1]
        if not error.reached:
            return Failure(error, Cause.UNREACHED)
        fails_always = len(errors) >= _max_sends_if_flaky(errors, penalty)
        if fails_always:
            # Some of the responses may be those of an unhealthy server.
            error = max(errors, key=lambda each: (each.refuses_content, not each.is_overload))
        probes = self._probe_count(error, penalty)
        accepted = await self._send_probes(probes)
        if not accepted:
            return Failure(error, Cause.DOWN)
        # After an outage, the backend may have come back between the events and the probes.
        if was_down or error.status == 503:
            return Failure(error, Cause.LATER)
        is_proven = accepted == probes or (fails_always and 2 * accepted >= probes)
        return Failure(error, Cause.EVENTS if is_proven else Cause.LATER)

    async def _send_with_resends(self, request: Request, penalty: Penalty) -> list[WebhookError]:
        """Send the request, and repeat it if another server may accept it. Returns no errors if one has."""
        errors: list[WebhookError] = []
        deadline = time.monotonic() + self._timeout
        while True:
            error = await self._client.post(request)
            if error is None:
                self._record_accepted(request)
                return []
            errors.append(error)
            servers_disagree = error.status is not None and error.status != errors[0].status
            if servers_disagree:
                self._mark_flaky()
            # A server that starts or stops returns 503. We know that another one works.
            is_one_server_unavailable = error.status == 503 and self._is_flaky()
            is_overloaded = all(each.is_overload for each in errors) and not is_one_server_unavailable
            if is_overloaded or not error.can_resend_at_once:
                return errors
            self._record_failed(request)
            if len(errors) >= self._max_sends(errors, penalty) or time.monotonic() >= deadline:
                return errors

    def _is_flaky(self) -> bool:
        return time.monotonic() < self._flaky_until and not self._is_down

    def _max_sends(self, errors: Sequence[WebhookError], penalty: Penalty) -> int:
        if self._is_flaky():
            return _max_sends_if_flaky(errors, penalty)
        # A refused input has no further attempt. One server alone must not decide that.
        is_refused_input = penalty is Penalty.INPUT and errors[0].refuses_content
        return 2 if is_refused_input else 1

    def _probe_count(self, error: WebhookError, penalty: Penalty) -> int:
        """How many probes must follow this failure."""
        if penalty is Penalty.NOTHING:
            return 1
        may_dead_letter = penalty.is_dead_letter(error) and error.status != 503
        if may_dead_letter and time.monotonic() >= self._healthy_until:
            return _PROBES_BEFORE_DEAD_LETTER
        return next(self._probe_counts)

    async def _send_probes(self, count: int) -> int:
        """Returns how many probes succeeded. Continues past ``count`` until one does, or the backend is down."""
        # One failure may be an unhealthy server. If we know of one, there may be more.
        outage_threshold = _MAX_SENDS if self._is_flaky() else 2
        accepted = 0
        errors: list[WebhookError] = []
        while accepted + len(errors) < count or not accepted:
            error = await self._client.post(Request.of([]))
            if error is None:
                accepted += 1
                continue
            errors.append(error)
            if not error.can_resend_at_once or (not accepted and len(errors) == outage_threshold):
                break
        self._is_down = not accepted
        if not accepted:
            self._healthy_until = 0.0
            self._client.back_off(errors[-1].retry_after)
        elif errors:
            self._mark_flaky()
        elif count == _PROBES_BEFORE_DEAD_LETTER:
            self._healthy_until = time.monotonic() + _HEALTHY_TTL_SECONDS
        return accepted

    def _record_accepted(self, request: Request) -> None:
        self._is_down = False
        # This also finds an unhealthy server that accepts the empty list.
        if request.id in self._failed:
            del self._failed[request.id]
            self._mark_flaky()

    def _record_failed(self, request: Request) -> None:
        self._failed[request.id] = None
        if len(self._failed) > _REMEMBERED_REQUESTS:
            del self._failed[next(iter(self._failed))]

    def _mark_flaky(self) -> None:
        self._flaky_until = time.monotonic() + _FLAKY_SECONDS
        self._healthy_until = 0.0


def _max_sends_if_flaky(errors: Sequence[WebhookError], penalty: Penalty) -> int:
    would_be_dead_letter = any(map(penalty.is_dead_letter, errors))
    return _MAX_SENDS_BEFORE_DEAD_LETTER if would_be_dead_letter else _MAX_SENDS
