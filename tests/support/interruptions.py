"""Raises an exception in the middle of the code under test, as the handler of a signal does."""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

_PACKAGES = ("zzol_relay.", "pymysql.", "MySQLdb.", "redis.")
_SWALLOWING = frozenset({"__del__", "_force_close", "_finalize_fairy", "_safe_close_cursor", "emit"})
"""``_force_close`` is the finalizer of PyMySQL's connections."""


class Interrupter:
    """Python runs a signal's handler when a function begins, or when one in C has returned. This counts these points.

    It leaves out the code of SQLAlchemy and Django, which do not promise to survive that, and all places where they
    or Python would swallow the exception. With ``only_below``, a point counts only in calls from that package.
    """

    def __init__(self, error: BaseException | None = None, at: int = -1, only_below: str = "") -> None:
        self.error = error
        self.points = 0
        self.where = ""
        self._at = at
        self._only_below = only_below

    def run(self, work: Callable[[], object]) -> BaseException | None:
        """Returns what ``work`` has raised."""
        sys.setprofile(self._step)
        try:
            work()
        except BaseException as raised:
            return raised
        finally:
            sys.setprofile(None)
        return None

    def _step(self, frame: FrameType, event: str, argument: Any) -> None:
        if event not in ("call", "c_return") or not _module(frame).startswith(_PACKAGES):
            return
        if event == "c_return" and argument.__name__ == "__enter__":
            # Only Python 3.14 stops here, before the block has begun. No code can release the lock then.
            return
        stack = _stack_of(frame)
        if _is_swallowed(stack) or not any(_module(each).startswith(self._only_below) for each in stack):
            return
        self.points += 1
        if self.points == self._at and self.error is not None:
            self.where = f"{frame.f_code.co_filename}:{frame.f_lineno}"
            raise self.error


def _stack_of(frame: FrameType | None) -> list[FrameType]:
    """``traceback.walk_stack`` also computes line numbers, which takes longer than the code under test."""
    stack = []
    while frame is not None:
        stack.append(frame)
        frame = frame.f_back
    return stack


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _is_swallowed(stack: list[FrameType]) -> bool:
    functions = [frame.f_code.co_name for frame in stack]
    # Python ignores what is raised while it closes a generator, or finalizes an object that was never completed.
    return functions[0] in ("<genexpr>", "__init__") or not _SWALLOWING.isdisjoint(functions)
