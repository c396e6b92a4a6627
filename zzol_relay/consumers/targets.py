"""What receives a consumer's events: a handler, a task's function, or a webhook (see ``webhooks/requests.py``).

Shared code never tests a target's kind. It asks for the fact that it depends on, which ``Target`` lists.
"""

from __future__ import annotations

import dataclasses
import inspect
import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar

from zzol_relay.base.background.callables import is_async_callable
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.inbound_event import InboundEvent

DEFAULT_CONCURRENCY = 20
"""A task's default."""

HandlerFunction = Callable[[Any, InboundEvent], Any]
"""``handler(session, event)``, plain or ``async def``. It must not commit or roll back the session."""


class Target:
    """The facts in which the kinds differ."""

    kind: ClassVar[str]
    """The word for messages."""
    holds_lock: ClassVar[bool] = False
    """Whether an event is handled inside the transaction that locks its channel, so that a rollback undoes a failure.

    Otherwise only the shard's lease keeps two processes apart, and a failed call may have taken effect.
    """
    calls_each_event: ClassVar[bool] = False
    """Whether each event gets its own call, which holds no connection. Far more of those run than transactions."""
    gathers_lanes: ClassVar[bool] = False
    """Whether a call takes further lanes by itself, one at a time, until it is full."""
    max_call_wait: ClassVar[float] = math.inf
    """How many seconds running calls can keep a lease that must be given up. The shard's other channels wait too."""

    function: Callable[..., Any] | None = None
    """The application's function that receives the events."""

    @property
    def in_transaction(self) -> Callable[..., Any] | None:
        """The application's function that runs in the transaction which marks an event as applied."""
        return None

    @property
    def thread_timeout(self) -> float | None:
        """The timeout of a function that runs on a thread, and therefore can't be interrupted."""
        return None

    def check(self, where: str) -> None:
        """Raise ``ConfigurationError`` if the target can't be called."""


@dataclasses.dataclass(frozen=True, slots=True)
class Handler(Target):
    """The target of ``Relay.consumer``."""

    kind = "consumer"
    holds_lock = True

    function: HandlerFunction = dataclasses.field()

    @property
    def in_transaction(self) -> HandlerFunction:
        return self.function

    def check(self, where: str) -> None:
        if not callable(self.function):
            raise ConfigurationError(f"{where}: its handler is not callable")
        try:
            inspect.signature(self.function).bind(None, None)
        except TypeError:
            raise ConfigurationError(
                f"{where}: its handler must take (session, event), as in 'def handle(session, event)'"
            ) from None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Task(Target):
    """The target of ``Relay.task``."""

    kind = "task"
    calls_each_event = True
    # Unlike a webhook's request, a task's call may never end.
    max_call_wait = 30.0

    function: Callable[[InboundEvent], Any] = dataclasses.field()
    timeout: float | None = None
    on_success: Callable[[Any, InboundEvent, Any], Any] | None = None
    around: Callable[[], AbstractContextManager[object]] = nullcontext
    """For a framework: a context manager that surrounds each call of a ``def`` function, on the call's thread."""

    @property
    def in_transaction(self) -> Callable[..., Any] | None:
        return self.on_success

    @property
    def thread_timeout(self) -> float | None:
        return None if is_async_callable(self.function) else self.timeout
