"""Tells a coroutine whether an open ``atomic()`` block may be its own, without a call to the block's thread.

Async code can hold a block open, with ``await sync_to_async(block.__enter__)()``. Django has no signal for the start of
a block, so we watch the connection's list of them. The opener's context gets a mark, which ``sync_to_async()`` carries
back to the task.
"""

from __future__ import annotations

import asyncio
import contextvars
import weakref
from typing import Any

import asgiref.sync
from asgiref.sync import SyncToAsync

_marks: contextvars.ContextVar[dict[str, object]] = contextvars.ContextVar("zzol_relay_blocks")
"""For each alias, the mark of the last transaction in which this context has opened a block."""


class _Opener:
    """The task that waits for the calling thread, if any, and its loop."""

    def __init__(self) -> None:
        # Older versions of asgiref tell only the loop.
        task = getattr(asgiref.sync, "get_current_task", lambda: None)()
        loop = getattr(SyncToAsync.threadlocal, "main_event_loop", None) if task is None else task.get_loop()
        self._task = None if task is None else weakref.ref(task)
        self._loop = None if loop is None else weakref.ref(loop)

    def may_have_opened_for_others(self) -> bool:
        """A task such as that of ``wait_for()`` opens a block for another one, and ends."""
        task = None if self._task is None else self._task()
        loop = None if self._loop is None else self._loop()
        return loop is asyncio.get_running_loop() and (task is None or task.done())


class _WatchedBlocks(list[Any]):
    """Takes the place of ``atomic_blocks``, and remembers who has opened each."""

    def __init__(self, alias: str) -> None:
        super().__init__()
        self._alias = alias
        self._mark = object()
        self._openers: list[_Opener] = []

    def append(self, block: Any) -> None:
        if not self:
            self._mark = object()
        _marks.set({**_marks.get({}), self._alias: self._mark})
        self._openers = [*self._openers[: len(self)], _Opener()]
        super().append(block)

    def may_be_own(self) -> bool:
        if _marks.get({}).get(self._alias) is self._mark:
            return True
        return any(opener.may_have_opened_for_others() for opener in self._openers[: len(self)])


def watch_blocks(wrapper: Any) -> None:
    """Call this after each connect, which gives the connection a new list."""
    if getattr(wrapper, "atomic_blocks", None) == []:
        wrapper.atomic_blocks = _WatchedBlocks(wrapper.alias)


def may_own_block(wrapper: Any) -> bool:
    """Whether the running task may have opened the block of this connection. True if that is unknown."""
    blocks = wrapper.atomic_blocks
    if not isinstance(blocks, _WatchedBlocks):
        return True
    return len(blocks) > 0 and blocks.may_be_own()
