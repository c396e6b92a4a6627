"""The errors that zzol_relay raises on purpose. Catch ``RelayError`` to catch them all."""

from __future__ import annotations

import copyreg
import math
from datetime import timedelta
from typing import Any

_MAX_RETRY_DELAY_SECONDS = 3600.0


class RelayError(Exception):
    """The base of all errors of zzol_relay."""


def _reduce_without_constructor(error: BaseException) -> tuple[Any, ...]:
    """Pickle an error with fields.

    By default pickle calls the constructor with the message, which is not what it takes.
    """
    return copyreg.__newobj__, (type(error),), {**vars(error), "args": error.args}  # type: ignore[attr-defined]


# Set-up


class ConfigurationError(RelayError):
    """A setting, a stream or an engine is wrong. The message names it and says what to use instead."""


class SchemaError(ConfigurationError):
    """The relay's tables are missing or too old. Run ``zzol-relay migrate``."""


class EmbeddedServiceError(RelayError):
    """A private database or Redis server for tests could not start. The message says what to install."""


# Recording and publishing


class EventError(RelayError):
    """The event is refused. Nothing was written, and you can go on using the session."""


class InvalidEventError(EventError):
    """A field of the event is invalid. ``field`` names it."""

    def __init__(self, field: str, reason: str) -> None:
        super().__init__(f"{field}: {reason}")
        self.field = field
        self.reason = reason

    __reduce__ = _reduce_without_constructor


class PayloadTooLargeError(InvalidEventError):
    """The event's data is larger than ``max_payload_bytes``. ``size`` and ``limit`` are in bytes."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(
            "data",
            f"{size} bytes of JSON are over the limit of {limit}. Store the data elsewhere and send a reference,"
            " or raise max_payload_bytes",
        )
        self.size = size
        self.limit = limit


class UnknownStreamError(EventError):
    """This relay does not have the stream. Add it to the streams that you pass to ``Relay``."""

    def __init__(self, stream: str, known: tuple[str, ...]) -> None:
        super().__init__(f"stream {stream!r} is not declared; this relay has {', '.join(map(repr, known)) or 'none'}")
        self.stream = stream

    __reduce__ = _reduce_without_constructor


class SequenceError(EventError):
    """You gave the event a sequence that is not higher than the last one of its channel."""

    # old_names.attach() wraps the constructor: old calls go to compat.events.make_sequence_error.
    def __init__(
        self,
        channel: str,
        sequence: int,
        last: int,
        advice: str = "reload the channel and try again, or leave out the sequence to get the next one",
    ) -> None:
        super().__init__(f"sequence {sequence} of channel {channel} is not above its last one, {last}; {advice}")
        self.channel = channel
        self.sequence = sequence
        self.last = last

    __reduce__ = _reduce_without_constructor


class RecordingError(RelayError):
    """The event cannot be recorded in the transaction of this session or connection. Nothing was written."""


class BrokerError(RelayError):
    """Redis refused the event, or could not be reached."""


class BrokerUnavailableError(BrokerError):
    """Redis cannot be reached, or refuses every write. Nothing was written. Try again later."""


class PausedError(BrokerUnavailableError):
    """An operator has paused the event's stream. Nothing was written. Try again later."""


class PublishUncertainError(BrokerError):
    """Redis did not reply, so the event may or may not be in the stream.

    Publish it again only with ``once=True``. Redis then ignores it if it is already there.
    """


# Requests and guards


class RequestError(RelayError):
    """A request got no answer. ``event_id`` is the id of the request."""

    def __init__(self, event_id: str, message: str) -> None:
        super().__init__(message)
        self.event_id = event_id

    __reduce__ = _reduce_without_constructor


class RequestTimeoutError(RequestError, TimeoutError):
    """A request got no answer within ``timeout`` seconds. A later answer is ignored.

    ``entry_id`` is the request's position in the stream. It is None if Redis did not acknowledge the request.
    """

    def __init__(self, event_id: str, type: str, timeout: float, entry_id: str | None) -> None:
        state = f"the request is in the stream as {entry_id}" if entry_id else "Redis did not acknowledge the request"
        super().__init__(event_id, f"no answer to {type} {event_id} within {timeout:g} s; {state}")
        self.timeout = timeout
        self.entry_id = entry_id


class TooManyRequestsError(RequestError):
    """``request_limit`` requests are already waiting for their answers. Nothing was written. Try again later."""


class GuardBusyError(RelayError):
    """Another process is still running this effect. It may succeed or fail. Try again later."""


# Consumers and dead letters


class RejectedError(RelayError):
    """Raise this in a consumer's handler to refuse an event for good.

    The handler's changes are rolled back, your reason is stored, and the event is not tried again.
    """


class ForbiddenTransitionError(RejectedError):
    """The state machine does not allow this event in its present state.

    If earlier events were missing or the event was replayed, it becomes a dead letter instead of being refused.
    """

    def __init__(self, machine: str, state: str, event_type: str) -> None:
        super().__init__(f"{machine}: {event_type} is not allowed in state {state}")
        self.machine = machine
        self.state = state
        self.event_type = event_type

    __reduce__ = _reduce_without_constructor


class RetryLater(RelayError):  # noqa: N818 - a request, not a mistake
    """Raise this in a consumer's handler to have the event again later, for example while a service is down.

    The handler's changes are rolled back, and it costs no attempt. The event's channel waits, and the others go on.
    Operators see the event among the retries, with your ``reason``, or without one the error that you raise it from.

    ``after`` is in seconds, or a ``timedelta``. More than an hour counts as an hour. A restart may try sooner.
    """

    def __init__(self, reason: str = "", *, after: float | timedelta) -> None:
        seconds = after.total_seconds() if isinstance(after, timedelta) else after
        if not isinstance(seconds, int | float) or math.isnan(seconds):
            raise TypeError(f"RetryLater: after must be a number of seconds or a timedelta, not {after!r}")
        super().__init__(reason or "the handler has asked to wait")
        self.reason = reason
        self.after = float(min(max(seconds, 0), _MAX_RETRY_DELAY_SECONDS))

    __reduce__ = _reduce_without_constructor


class DeadLetterError(RelayError):
    """You cannot do this with the dead letter in its present state. Nothing was changed."""


class ReshardError(RelayError):
    """The number of a stream's shards could not be changed. The message says why, and what to do."""
