"""Run the test script's ``check`` function, which asserts the game's invariants."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import NamedTuple

from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.background.user_code import call_contained, containing_cancellations, run_owned
from zzol_relay.loadtest.game.script import Script


class Checked(NamedTuple):
    """The outcome of ``check()``. Both fields are empty if it has passed."""

    error: str = ""
    traceback: str = ""


async def run_check(script: Script, check: Callable[[], object], seconds: float) -> Checked:
    return await run_owned(lambda: _run_check(script, check, seconds))


async def _run_check(script: Script, check: Callable[[], object], seconds: float) -> Checked:
    limit = asyncio.timeout(seconds)
    try:
        with containing_cancellations(limit):
            async with limit:
                # Use a thread, because a synchronous check may block or call asyncio.run().
                outcome = await ThreadPool("check").run(call_contained, check)
                if inspect.isawaitable(outcome):
                    outcome = await outcome
    except asyncio.CancelledError:
        raise
    except BaseException as error:
        # pytest.fail() raises a BaseException.
        if limit.expired():
            return _failed(f"it did not finish within {seconds:g} s")
        return Checked(_in_the_users_words(script, error), script.traceback(error))
    # Treat False as a failure. Otherwise a check like "return ranking == scores" would always pass.
    return _failed("it returned False") if outcome is False else Checked()


def _failed(reason: str) -> Checked:
    return Checked(reason, f"check() failed: {reason}.")


def _in_the_users_words(script: Script, error: BaseException) -> str:
    first_line = str(error).partition("\n")[0]
    if isinstance(error, AssertionError):
        return first_line or f"the assertion in {script.location(error)} failed"
    return f"{type(error).__name__}: {first_line}"
