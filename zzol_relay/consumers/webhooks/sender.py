"""Send a webhook's events, and determine whether a failure was caused by a poison message or by the backend.

A status code can't distinguish a bad event from a wrong secret or a broken server. A request with no events can't
contain a bad one, so it serves as a health *probe*. One probe isn't enough, because several servers may share the URL:
with round-robin load balancing, the events could always reach an unhealthy server and the probe a healthy one.

The sender therefore compares series of requests, and blames the events in two cases:

1. The backend is healthy: it accepts several probes in a row, and hasn't recently failed a valid request.
2. The backend is flaky, but the events fail several times in a row while at least half of the probes succeed.

Both series are longer if the failure would produce a dead letter. If requests go at random to two servers, one of them
unhealthy, a valid event has a 1 in 4,096 chance of failing 12 times in a row.

While the backend is flaky, a failed request is resent immediately in the hope of reaching another server. A request
that gets a 502, a 504 or no response isn't resent immediately, and its events are blamed only if every probe succeeds.

A *send* is one HTTP request. An *attempt*, which counts toward ``max_attempts``, includes any immediate resends.
"""

from __future__ import annotations

import dataclasses
import itertools
import time
from collections.abc import Sequence
from enum import Enum, auto

from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.webhooks.rate_limits import Limited, RateLimits
from zzol_relay.consumers.webhooks.requests import MaySend, Request, WebhookClient, WebhookError

_FLAKY_SECONDS = 30.0
"""How long a backend is considered flaky after it fails one valid request and accepts another."""
_MAX_SENDS = 4
_MAX_SENDS_BEFORE_DEAD_LETTER = 12
"""The limits on consecutive sends to a flaky backend: normally, and when a failure would produce a dead letter."""
_PROBE_COUNTS = (2, 3)
"""The number of probes after a failure. It alternates so that round-robin can't send every retry to the same server."""
_PROBES_BEFORE_DEAD_LETTER = 8
_HEALTHY_TTL_SECONDS = 10.0
"""After a long series of probes succeeds, a short series is sufficient for this many seconds."""
_REMEMBERED_REQUESTS = 1000


class Penalty(Enum):
    """What happens to the events if they turn out to have caused a failure."""

    NOTHING = auto()
    """The events are resent in smaller requests."""
    ATTEMPT = auto()
    """The failure counts toward ``max_attempts``."""
    INPUT = auto()
    """The event is an input (a message from a client), and becomes a dead letter if the backend refuses its content."""
    LAST_ATTEMPT = auto()
    """The event becomes a dead letter."""

    def is_dead_letter(self, error: WebhookError) -> bool:
        return self is Penalty.LAST_ATTEMPT or (self is Penalty.INPUT and error.refuses_content)


class Cause(Enum):
    """Why a request has failed."""

    UNREACHED = auto()
    """The backend has not looked at the events, or the search for the cause had to stop."""
    DOWN = auto()
    """The backend isn't accepting any requests. One of the events may have brought it down."""
    LIMITED = auto()
    """The backend accepts probes, but responds with 429 to the events of several channels, or possibly of all."""
    TRANSIENT = auto()
    """A transient failure. The backend accepts some requests, but defers these events or fails for no clear reason."""
    EVENTS = auto()
    """The backend is working, but fails on one of these events (a poison message)."""


_CAUSES_OF_429 = {
    Limited.EVERYONE: Cause.UNREACHED,
    Limited.SEVERAL_CHANNELS: Cause.LIMITED,
    Limited.ONE_CHANNEL: Cause.TRANSIENT,
}


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    error: WebhookError
    cause: Cause


class WebhookSender:
    """Sends events and tracks the backend's health. Resends start only within ``timeout`` seconds of the first send."""

    def __init__(self, client: WebhookClient, timeout: float) -> None:
        self._client = client
        self._timeout = timeout
        self._rate_limits = RateLimits(client)
        self._is_down = False
        self._flaky_until = 0.0
        self._healthy_until = 0.0
        self._probe_counts = itertools.cycle(_PROBE_COUNTS)
        # The IDs of failed requests, oldest first.
        self._failed: dict[str, None] = {}

    async def send(
        self, events: Sequence[InboundEvent], penalty: Penalty, *, may_resend: MaySend, may_probe: MaySend
    ) -> Failure | None:
        """Send the events in one request. Return None if the backend accepted them, or otherwise the failure.

        The caller must have spent a token of the webhook's rate for the first send.
        """
        if refusal := self._rate_limits.skip_request():
            return Failure(refusal, Cause.UNREACHED)
        channels = {event.channel for event in events}
        was_down = self._is_down
        errors = await self._send_with_resends(Request.of(events), penalty, may_resend)
        if not errors:
            self._rate_limits.after_acceptance(channels)
            return None
        error = errors[-1]
        if error.status == 429:
            limited = await self._rate_limits.after_refusal(channels, error, may_probe)
            return Failure(error, _CAUSES_OF_429[limited])
        if not error.reached:
            return Failure(error, Cause.UNREACHED)
        fails_always = len(errors) >= _max_sends_if_flaky(errors, penalty)
        if fails_always:
            # Some responses may have come from an unhealthy server, so pick the one that says most about the events.
            error = max(errors, key=lambda each: (each.refuses_content, not each.is_overload))
        probes = self._probe_count(error, penalty)
        accepted = await self._send_probes(probes, may_probe)
        if accepted is None:
            return Failure(error, Cause.UNREACHED)
        if not accepted:
            return Failure(error, Cause.DOWN)
        # After an outage, the backend may have come back between the events and the probes.
        if was_down or error.status == 503:
            return Failure(error, Cause.TRANSIENT)
        is_proven = accepted == probes or (fails_always and 2 * accepted >= probes)
        return Failure(error, Cause.EVENTS if is_proven else Cause.TRANSIENT)

    async def _send_with_resends(self, request: Request, penalty: Penalty, may_resend: MaySend) -> list[WebhookError]:
        """Send the request, resending it while another server might accept it. Return the errors, or [] on success."""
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
            # A server returns 503 while starting or stopping. If the backend is flaky, we know that another one works.
            is_one_server_unavailable = error.status == 503 and self._is_flaky()
            is_overloaded = all(each.is_overload for each in errors) and not is_one_server_unavailable
            if is_overloaded or not error.can_resend_at_once:
                return errors
            self._record_failed(request)
            if len(errors) >= self._max_sends(errors, penalty) or time.monotonic() >= deadline:
                return errors
            if not await may_resend():
                return [WebhookError(f"{error}, and the request could not be resent yet", reached=False)]

    def _is_flaky(self) -> bool:
        return time.monotonic() < self._flaky_until and not self._is_down

    def _max_sends(self, errors: Sequence[WebhookError], penalty: Penalty) -> int:
        if self._is_flaky():
            return _max_sends_if_flaky(errors, penalty)
        # A refused input gets no further attempts, so send it twice rather than rely on a single server's response.
        is_refused_input = penalty is Penalty.INPUT and errors[0].refuses_content
        return 2 if is_refused_input else 1

    def _probe_count(self, error: WebhookError, penalty: Penalty) -> int:
        """Return the number of probes to send after this failure."""
        if penalty is Penalty.NOTHING:
            return 1
        may_dead_letter = penalty.is_dead_letter(error) and error.status != 503
        if may_dead_letter and time.monotonic() >= self._healthy_until:
            return _PROBES_BEFORE_DEAD_LETTER
        return next(self._probe_counts)

    async def _send_probes(self, count: int, may_probe: MaySend) -> int | None:
        """Send ``count`` probes, and return how many succeeded, or None if they had to stop.

        If none has succeeded by then, keep probing until one does or the backend is considered down.
        """
        # One failed probe may mean just one unhealthy server. A flaky backend may have several, so allow more failures.
        outage_threshold = _MAX_SENDS if self._is_flaky() else 2
        accepted = 0
        errors: list[WebhookError] = []
        while accepted + len(errors) < count or not accepted:
            if not await may_probe():
                return None
            error = await self._client.post(Request.of([]))
            if error is None:
                accepted += 1
                continue
            errors.append(error)
            if error.status == 429:
                self._client.back_off(error.retry_after)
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
        # If a request succeeds after failing earlier, the backend is flaky. This also catches an unhealthy server that
        # accepts empty probes.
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
