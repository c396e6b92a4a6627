"""Announce this process's consumers, and compare them with those of the application's other versions."""

from __future__ import annotations

import functools
import inspect
import time
from collections import deque
from collections.abc import Callable, Iterable

from sqlalchemy import Connection

from zzol_relay.base.context import ProcessContext
from zzol_relay.base.database.connections.errors import log_failure
from zzol_relay.base.deployment.sql import announcements
from zzol_relay.base.deployment.sql.announcements import Declaration, TypeCache, read_announcements
from zzol_relay.base.log import get_logger
from zzol_relay.consumers.consumer import Consumer

_log = get_logger("zzol_relay.consumer")

_REMEMBERED_RENEWALS = 12


class Announcer:
    """``consumers`` returns all that the process declares, including those that it doesn't run."""

    def __init__(self, context: ProcessContext, consumers: Callable[[], Iterable[Consumer]]) -> None:
        self.consumers = consumers
        self._db = context.database
        self._interval = context.settings.heartbeat_interval
        self._renewed_at: deque[float] = deque(maxlen=_REMEMBERED_RENEWALS)

    def start(self) -> None:
        """Make the first announcement. If that fails, the heartbeat loop makes it."""
        try:
            self.announce()
        except Exception as error:
            log_failure(_log, "could not announce this process's consumers", error)

    def announce(self) -> None:
        """Store or renew the declarations. Database errors propagate."""
        if declarations := set(map(declaration_of, self.consumers())):
            announcements.announce(self._db, declarations, self._interval)
            self._renewed_at.append(time.monotonic())

    def newer_types(self, consumer: Consumer) -> TypeCache:
        """Return the types of the consumer's declarations that still count, and have a later date than this one."""
        own = declaration_of(consumer)

        def read(connection: Connection) -> list[Declaration]:
            found = read_announcements(connection, self._db.tables, own.stream, announcements.REMEMBERED_SECONDS)
            versions = [each for each in found if each.declaration.name == own.name]
            # If this declaration isn't stored yet, it will have the latest date.
            date = next((each.date for each in versions if each.declaration == own), None)
            # Also count in our own renewals, so that a database outage, in which nobody can renew, ends no declaration.
            renewing_for = time.monotonic() - self._renewed_at[0] if self._renewed_at else 0.0
            max_age = max(announcements.COUNTS_SECONDS, renewing_for)
            return [each.declaration for each in versions if date and each.date > date and each.age < max_age]

        return TypeCache(read)


def declaration_of(consumer: Consumer) -> Declaration:
    return Declaration(
        name=consumer.name,
        stream=consumer.stream.name,
        types=None if consumer.types is None else tuple(sorted(consumer.types)),
        leaves_unknown=consumer.unknown == "leave",
        handler=_handler_name(consumer),
    )


def _handler_name(consumer: Consumer) -> str:
    """Name a module-level function. Closures, methods and partials can do different work under the same name."""
    function = consumer.target.function and inspect.unwrap(consumer.target.function)
    if function is not None and not isinstance(function, functools.partial):
        # Django's adapter keeps the handler in ``func``.
        function = inspect.unwrap(getattr(function, "func", function))
    if not (inspect.isfunction(function) and function.__qualname__.isidentifier()):
        return ""
    module: str | None = function.__module__
    if module in ("__main__", "__mp_main__"):
        # Every service's script has these names, the second in a spawned process. With ``-m``, the spec has its own.
        spec = function.__globals__.get("__spec__")
        module = inspect.getmodulename(function.__code__.co_filename) if spec is None else spec.name
    return f"{module}.{function.__qualname__}"
