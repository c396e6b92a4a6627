"""State shared by a process's players, and the errors used to classify a turn (one call to ``play``)."""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import NamedTuple

from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.loadtest.game.log import ChannelLog
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.sdk import ERRORS_IF_UNCAUGHT, is_overload


class UnansweredError(TimeoutError):
    """An expected event didn't arrive, even though the player was subscribed the whole time."""


class TimeoutAfterDropError(TimeoutError, ConnectionError):
    """An expected event didn't arrive after one of the test's own disconnects, from which the player recovered.

    Scripts can catch either base class. This isn't an ``UnansweredError``, because recovery doesn't restore messages
    or every direct event.
    """


class ServerError(RefusedError):
    """The hub's internal error (code 100) or an HTTP 5xx response, as opposed to a refusal under the game's rules."""


class SentAwayError(RefusedError, ConnectionError):
    """A request was refused after a kick from the main channel. Scripts can catch either base class."""


def is_error(error: BaseException) -> bool:
    """Return whether the exception counts toward the error rate. Refusals under the game's rules don't."""
    if isinstance(error, RefusedError):
        return isinstance(error, ServerError) or is_overload(error.code, temporary=error.temporary)
    return isinstance(error, ConnectionError | TimeoutError)


def is_refusal(error: BaseException) -> bool:
    """Return whether an uncaught exception is only a refusal under the game's rules."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_refusal(inner) for inner in error.exceptions)
    return isinstance(error, RefusedError) and not is_error(error) and error.code not in ERRORS_IF_UNCAUGHT


class Turn(NamedTuple):
    """The outcome of one call to ``play``.

    - ``began``, ``ended``: seconds into the load, rounded down.
    - ``broken``: the turn ended in an internal error, a timeout or a lost connection.
    - ``unanswered``: the turn raised ``UnansweredError``.
    - ``refused``: the turn raised ``RefusedError``.
    - ``is_move``: the player sent an input other than a GET or HEAD request.
    - ``room``: the room number.
    - ``only_sends``: the player called ``Player.send`` and didn't wait for any reply or event.
    """

    began: int
    ended: int
    broken: bool = False
    unanswered: bool = False
    refused: bool = False
    is_move: bool = True
    room: int = 0
    only_sends: bool = False


@dataclasses.dataclass(slots=True)
class Shared:
    patience: float
    """The player timeout, in seconds."""
    on_watch_error: Callable[[BaseException], None]
    """Receives errors from ``Player.watch`` callbacks, which have no caller in the script to propagate to."""
    protobuf: bool = False
    connect_hint: str = "Is --target the address of the game's WebSocket, with its path?"
    """Advice to include in the error message when a player can't connect."""
    gives_up_at_reload: bool = False
    """Fail ``wait_for`` as soon as recovery fails, so that a fault doesn't leave all players idle for ``patience``."""
    meter: Meter = dataclasses.field(default_factory=Meter)
    logs: defaultdict[str, ChannelLog] = dataclasses.field(default_factory=lambda: defaultdict(ChannelLog))
    steps: set[str] = dataclasses.field(default_factory=set)
    turns: Counter[Turn] = dataclasses.field(default_factory=Counter)
    load_has_begun: bool = False
    load_is_over: bool = False
