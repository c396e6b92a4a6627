"""Sends the events of a webhook, and finds out whether a failure is theirs or the backend's.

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
"""

from __future__ import annotations

import dataclasses
import itertools
import time
from collections.abc import Sequence
from enum import Enum, auto

from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.webhooks.requests import Request, WebhookClient, WebhookError

_UNSTEADY_FOR = 30.0
"""Seconds for which a backend is flaky after it has failed a good request and accepted another."""
_TRIES = 4
_TRIES_BEFORE_DEAD_LETTER = 12
"""How often in a row events are sent to a flaky backend."""
_EMPTY_LISTS = (2, 3)
"""How many probes follow a failure, alternating. With a fixed number, each retry could reach the same server."""
_EMPTY_LISTS_BEFORE_DEAD_LETTER = 8
_PROOF_LASTS = 10.0
"""For this many seconds after the long series was accepted, a short one is enough."""
_REMEMBERED_REQUESTS = 1000


class Stake(Enum):
    """What it costs the events if they have caused the failure."""

    NOTHING = auto()
    """They are sent again in smaller requests."""
    ATTEMPT = auto()
    INPUT = auto()
    """A client's input is a dead letter if the backend refuses its content."""
    LAST_ATTEMPT = auto()

    def is_dead_letter(self, error: WebhookError) -> bool:
        return self is Stake.LAST_ATTEMPT or (self is Stake.INPUT and error.refuses_content)


class Blame(Enum):
    """Why a request has failed."""

    UNREACHED = auto()
    """The backend has not looked at the events."""
    DOWN = auto()
    """The backend accepts no request at all. One of the events may have made it so."""
    LATER = auto()
    """The backend accepts some requests. It wants these events later, or it is not clear why it has failed."""
    EVENTS = auto()
    """The backend works, and fails on one of these events."""


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    error: WebhookError
    blame: Blame


class WebhookSender:
    """Sends events, and tracks the backend's health. No resend starts later than ``timeout`` after the first
    request."""

    def __init__(self, client: WebhookClient, timeout: float) -> None:
        self._client = client
        self._timeout = timeout
        self._is_down = False
        self._unsteady_until = 0.0
        self._proven_until = 0.0
        self._short_series = itertools.cycle(_EMPTY_LISTS)
        # The ids of requests that have failed, the oldest first.
        self._failed: dict[str, None] = {}

    async def send(self, events: Sequence[InboundEvent], stake: Stake) -> Failure | None:
        """Send the events together. Returns why the backend has not accepted them."""
        was_down = self._is_down
        errors = await self._try(Request.of(events), stake)
        if not errors:
            return None
        error = errors[-1]
        if not error.reached:
            return Failure(error, Blame.UNREACHED)
        fails_always = len(errors) >= _tries_if_unsteady(errors, stake)
        if fails_always:
            # Some of the responses may be those of an unhealthy server.
            error = max(errors, key=lambda each: (each.refuses_content, not each.is_overload))
        asked = self._series_for(error, stake)
        accepted = await self._send_empty_lists(asked)
        if not accepted:
            return Failure(error, Blame.DOWN)
        # After an outage, the backend may have come back between the events and the probes.
        if was_down or error.status == 503:
            return Failure(error, Blame.LATER)
        is_proven = accepted == asked or (fails_always and 2 * accepted >= asked)
        return Failure(error, Blame.EVENTS if is_proven else Blame.LATER)

    async def _try(self, request: Request, stake: Stake) -> list[WebhookError]:
        """Send the request, and repeat it if another server may accept it. Returns no errors if one has."""
        errors: list[WebhookError] = []
        deadline = time.monotonic() + self._timeout
        while True:
            error = await self._client.post(request)
            if error is None:
                self._note_accepted(request)
                return []
            errors.append(error)
            servers_disagree = error.status is not None and error.status != errors[0].status
            if servers_disagree:
                self._note_unsteady()
            # A server that starts or stops returns 503. We know that another one works.
            is_one_server_away = error.status == 503 and self._is_unsteady()
            is_overloaded = all(each.is_overload for each in errors) and not is_one_server_away
            if is_overloaded or not error.allows_more:
                return errors
            self._note_failed(request)
            if len(errors) >= self._tries(errors, stake) or time.monotonic() >= deadline:
                return errors

    def _is_unsteady(self) -> bool:
        return time.monotonic() < self._unsteady_until and not self._is_down

    def _tries(self, errors: Sequence[WebhookError], stake: Stake) -> int:
        if self._is_unsteady():
            return _tries_if_unsteady(errors, stake)
        # A refused input has no further attempt. One server alone must not decide that.
        is_refused_input = stake is Stake.INPUT and errors[0].refuses_content
        return 2 if is_refused_input else 1

    def _series_for(self, error: WebhookError, stake: Stake) -> int:
        """How many probes must follow this failure."""
        if stake is Stake.NOTHING:
            return 1
        may_die = stake.is_dead_letter(error) and error.status != 503
        if may_die and time.monotonic() >= self._proven_until:
            return _EMPTY_LISTS_BEFORE_DEAD_LETTER
        return next(self._short_series)

    async def _send_empty_lists(self, count: int) -> int:
        """Returns how many probes succeeded. Continues past ``count`` until one does, or the backend is down."""
        # One failure may be an unhealthy server. If we know of one, there may be more.
        failures_of_outage = _TRIES if self._is_unsteady() else 2
        accepted = 0
        errors: list[WebhookError] = []
        while accepted + len(errors) < count or not accepted:
            error = await self._client.post(Request.of([]))
            if error is None:
                accepted += 1
                continue
            errors.append(error)
            if not error.allows_more or (not accepted and len(errors) == failures_of_outage):
                break
        self._is_down = not accepted
        if not accepted:
            self._proven_until = 0.0
            self._client.keep_quiet(errors[-1].retry_after)
        elif errors:
            self._note_unsteady()
        elif count == _EMPTY_LISTS_BEFORE_DEAD_LETTER:
            self._proven_until = time.monotonic() + _PROOF_LASTS
        return accepted

    def _note_accepted(self, request: Request) -> None:
        self._is_down = False
        # This also finds an unhealthy server that accepts the empty list.
        if request.id in self._failed:
            del self._failed[request.id]
            self._note_unsteady()

    def _note_failed(self, request: Request) -> None:
        self._failed[request.id] = None
        if len(self._failed) > _REMEMBERED_REQUESTS:
            del self._failed[next(iter(self._failed))]

    def _note_unsteady(self) -> None:
        self._unsteady_until = time.monotonic() + _UNSTEADY_FOR
        self._proven_until = 0.0


def _tries_if_unsteady(errors: Sequence[WebhookError], stake: Stake) -> int:
    would_be_dead_letter = any(map(stake.is_dead_letter, errors))
    return _TRIES_BEFORE_DEAD_LETTER if would_be_dead_letter else _TRIES
