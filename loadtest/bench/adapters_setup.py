"""What a process of ``bench adapters`` and its application share: the round's setup, and the types of messages."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any

__all__ = ["Load", "Message", "Send", "Setup"]

Message = dict[str, Any]
Send = Callable[[int, Message], Awaitable[None]]
"""Sends a message to the sockets of a game."""


@dataclasses.dataclass(frozen=True, slots=True)
class Load:
    """The work of each process. Without ``per_s``, it sends as fast as it can."""

    per_s: float = 0
    sockets: int = 1
    commits: bool = False
    """Whether each message belongs to a transaction that updates its game's row."""


@dataclasses.dataclass(frozen=True, slots=True)
class Setup:
    """One round of a variant. Only the first ``processes`` take part."""

    backend: str
    load: Load
    processes: int
    database_url: str
    redis_url: str
    prefix: str
    """Keeps a baseline apart from the groups and listeners that its earlier rounds have left."""
