"""Remember which turn started each task, because the way a turn ended can explain the errors of its tasks."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

_TURN_ATTRIBUTE = "_zzol_turn"
"""The task attribute that holds its ``TurnEnding``. A weak mapping could lose it before asyncio reports the task."""


@dataclasses.dataclass(slots=True)
class TurnEnding:
    """How a turn ended. ``was_refused`` refers to its last move."""

    was_refused: bool = False
    was_canceled: bool = False


_current_turn: ContextVar[TurnEnding | None] = ContextVar("zzol_relay_turn", default=None)


@contextlib.contextmanager
def tracking_tasks() -> Iterator[TurnEnding]:
    """Attribute the tasks that are started in this block to one turn."""
    ending = TurnEnding()
    token = _current_turn.set(ending)
    try:
        yield ending
    except asyncio.CancelledError:
        ending.was_canceled = True
        raise
    finally:
        _current_turn.reset(token)


def create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    """A task factory that attaches the current turn to each task."""
    task = asyncio.Task(work, loop=loop, **options)
    setattr(task, _TURN_ATTRIBUTE, _current_turn.get())
    return task


def turn_of(future: object) -> TurnEnding:
    """Return the ending of the turn that started a task. If there was none, return an ending that excuses nothing."""
    # gather() returns a plain future, and no public API lists its tasks. Without them, its errors are always reported.
    tasks = getattr(future, "_children", None) or [future]
    return getattr(tasks[0], _TURN_ATTRIBUTE, None) or TurnEnding()
