"""What a test asks a program to do. The test writes a step to a file, and sends its number to the program."""

import enum
import os
import pickle
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal, NamedTuple

from zzol_relay.outbox.after_commit import AfterCommit

STREAM = "sockets"
NAMESPACES = ("/", "/chat")

_dies_at_publish = False


class Name(enum.StrEnum):
    LOBBY = "lobby"


class Call(NamedTuple):
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class Step(NamedTuple):
    """Calls in one transaction, or without one if the mode is ``native`` or ``direct``.

    With ``crash``, the program gets SIGKILL between its commit and its publish.
    """

    calls: list[Call]
    mode: Literal["native", "direct", "commit", "rollback", "crash"] = "commit"


def call(method: str, *args: Any, **kwargs: Any) -> Call:
    return Call(method, args, kwargs)


def report(line: str) -> None:
    # One write, so that the lines of threads do not mix. Celery replaces sys.stdout.
    os.write(1, f"{line}\n".encode())


@contextmanager
def running(number: int | str) -> Iterator[Step]:
    """Read a step, and report how it has ended."""
    global _dies_at_publish
    step = pickle.loads(Path(os.environ["STEPS"], str(int(number))).read_bytes())
    _dies_at_publish = step.mode == "crash"
    try:
        yield step
    except Exception as error:
        report(f"step {number}: {error!r}")
        raise
    report(f"step {number}: done")


def allow_crashes() -> None:
    """Call this before the relay is made."""
    publish = AfterCommit.publish

    def publish_or_die(self, events):
        if _dies_at_publish:
            report("committed")
            os.kill(os.getpid(), signal.SIGKILL)
        publish(self, events)

    AfterCommit.publish = publish_or_die
