"""The run context of one process's players, and the errors that classify a turn (one call of ``play``)."""

from __future__ import annotations

import dataclasses
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import NamedTuple

from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.loadtest.game.log import ChannelLog
from zzol_relay.loadtest.meter import Meter
from zzol_relay.loadtest.sdk import is_overload


class UnansweredError(TimeoutError):
    """An event has not come, although the player was in its channel all the time."""


class ServerError(RefusedError):
    """The error 100 of the hub, or an HTTP status from 500 on. It is no refusal by a rule of the game."""


class SentAwayError(RefusedError, ConnectionError):
    """A request was refused, because the server has kicked the player from its channel. A script may catch either."""


def is_error(error: BaseException) -> bool:
    """Whether it counts for the error rate. A refusal by a rule of the game does not."""
    if isinstance(error, RefusedError):
        return isinstance(error, ServerError) or is_overload(error.code, temporary=error.temporary)
    return isinstance(error, ConnectionError | TimeoutError)


class Turn(NamedTuple):
    """The outcome of one call of ``play``. ``began`` and ``ended`` are whole seconds of the load.

    It is ``broken`` if an internal error, a timeout or a lost connection has ended it, and ``unanswered`` if that was
    an ``UnansweredError``. It is ``refused`` if a ``RefusedError`` has ended it. It ``is_move`` if the player
    has sent an input other than a GET or HEAD request. ``room`` is the number of its room.
    It ``only_sends`` if the player has called ``Player.send``, and has waited for no reply or event.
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
    """Gets the error of a function of ``Player.watch``. It has no caller of the user's that it could be raised to."""
    protobuf: bool = False
    connect_hint: str = "Is --target the address of the game's WebSocket, with its path?"
    """The advice for a player that cannot connect."""
    gives_up_at_reload: bool = False
    """A ``wait_for`` ends when its player is told to load again. After a fault, all would idle for ``patience``."""
    meter: Meter = dataclasses.field(default_factory=Meter)
    logs: defaultdict[str, ChannelLog] = dataclasses.field(default_factory=lambda: defaultdict(ChannelLog))
    steps: set[str] = dataclasses.field(default_factory=set)
    turns: Counter[Turn] = dataclasses.field(default_factory=Counter)
    load_has_begun: bool = False
