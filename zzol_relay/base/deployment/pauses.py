"""Pauses, with which an operator suspends work, and which of them apply to a process."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Literal

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.pauses")

MAX_REASON = 200
PauseKind = Literal["consumer", "stream", "all"]
RESHARD_REASON = "its shards change from {} to {}"
"""A stored format: ``change_of`` reads the numbers from it, also in other releases. Never change it."""


@dataclasses.dataclass(frozen=True, slots=True)
class Pause:
    """An operator (``actor``) has paused a consumer, the publishing of a stream, or all of them. ``since`` is UTC.

    The kind ``"reshard"`` pauses a stream while its shards change. It is apart from an operator's own pause of that
    stream, so neither lifts the other.
    """

    kind: PauseKind | Literal["reshard"]
    name: str
    reason: str
    actor: str
    since: datetime

    @property
    def subject(self) -> str:
        """What is paused, as the start of a sentence."""
        return {"consumer": "The consumer ", "all": "Everything"}.get(self.kind, "The stream ") + self.name

    @property
    def resume_command(self) -> str:
        """The shell command that lifts it."""
        if self.kind == "reshard":
            return f"zzol-relay reshard {self.name} {change_of(self)[1]}"
        return f"zzol-relay resume {self.kind} {self.name}".rstrip()

    def covers(self, kind: PauseKind, name: str = "") -> bool:
        """Whether it stops this consumer or stream."""
        return self.kind == "all" or ("stream" if self.kind == "reshard" else self.kind, self.name) == (kind, name)

    def __str__(self) -> str:
        return f"{self.subject} is paused by {self.actor}: {self.reason.rstrip('.')}"


def change_of(pause: Pause) -> tuple[int, int]:
    """The old and the new number of shards in a pause of the kind ``"reshard"``."""
    old, new = (int(word) for word in pause.reason.split() if word.isdigit())
    return old, new


class KnownPauses:
    """The pauses as this process has last read them. If the database fails, they stay as they are."""

    def __init__(self, on_resume: Callable[[], None]) -> None:
        self._on_resume = on_resume
        self.current: Sequence[Pause] = ()
        self.were_read = False

    def replace(self, pauses: Sequence[Pause]) -> None:
        """Replace the pauses with those just read from the database. Not thread-safe."""
        before = set(self.current)
        now = set(pauses)
        self.current = pauses
        self.were_read = True
        for pause in now - before:
            _log.warning("paused by an operator", extra={"pause": str(pause)})
        for pause in before - now:
            _log.warning("a pause was lifted", extra={"pause": pause.subject})
            self._on_resume()

    def resharding(self) -> list[str]:
        """The streams whose number of shards is being changed."""
        return [pause.name for pause in self.current if pause.kind == "reshard"]

    def of(self, kind: PauseKind, name: str = "") -> Pause | None:
        """The pause that stops this consumer or stream, if there is one."""
        for pause in self.current:
            if pause.covers(kind, name):
                return pause
        return None

    @property
    def streams(self) -> list[str]:
        """The streams that are paused by name."""
        return sorted({pause.name for pause in self.current if pause.kind in ("stream", "reshard")})
