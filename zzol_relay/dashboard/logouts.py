"""This process's view of the logouts that all dashboard processes share through the database."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any

from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.database.connections.errors import log_failure, outage_text
from zzol_relay.base.log import Once, get_logger
from zzol_relay.operations.sql.logouts import LogoutStore

_log = get_logger("zzol_relay.dashboard")

_CACHE_SECONDS = 3.0
_REFRESH_WAIT_SECONDS = 2.0
"""If a refresh takes longer, pages use the cached logouts, because the overview must work without the database."""
_MIN_KEEP_SECONDS = 30 * 86400.0
"""How long a logout stays in the database at least. Another process may allow longer sessions than this one."""


class Logouts:
    """Knows which sessions have ended. ``lifetime`` is the sessions' lifetime, and ``fetch`` runs a query."""

    def __init__(
        self, store: Callable[[], LogoutStore], fetch: Callable[..., Awaitable[Any]], *, lifetime: float
    ) -> None:
        self._store = store
        self._fetch = fetch
        self._lifetime = lifetime
        self._stored: frozenset[str] | None = None
        self._own: dict[str, float] = {}
        """This process's logouts, which hold here even if they couldn't be stored, with their monotonic times."""
        self._refresh: Future[None] | None = None
        self._refresh_began = float("-inf")
        self._warnings = Once()

    async def add(self, session_id: str) -> None:
        """End a session. If this raises a database error, the session has ended only in this process."""
        now = time.monotonic()
        self._own = {id_: at for id_, at in self._own.items() if now - at <= self._lifetime} | {session_id: now}
        await self._fetch(self._store().add, session_id, keep_seconds=max(self._lifetime, _MIN_KEEP_SECONDS))

    async def has(self, session_id: str, *, exact: bool) -> bool:
        """Return whether the session has ended. Unless ``exact`` is set, the answer can be a few seconds old.

        Raises a database error if ``exact`` is set, or if this process has never read the logouts.
        """
        if session_id in self._own:
            return True
        if self._stored is None:
            self._refresh_began = time.monotonic()
            await self._fetch(self._load)
        elif not exact:
            await self._keep_fresh()
        if session_id in (self._stored or ()):
            return True
        return exact and bool(await self._fetch(self._store().has, session_id))

    async def _keep_fresh(self) -> None:
        now = time.monotonic()
        if (self._refresh is None or self._refresh.done()) and now - self._refresh_began >= _CACHE_SECONDS:
            self._refresh_began = now
            self._refresh = call_on_thread(self._try_to_load, name="zzol-relay-logouts")
        patience = self._refresh_began + _REFRESH_WAIT_SECONDS - now
        if self._refresh is not None and not self._refresh.done() and patience > 0:
            await asyncio.wait([asyncio.wrap_future(self._refresh)], timeout=patience)

    def _try_to_load(self) -> None:
        try:
            self._load()
        except Exception as error:
            # The overview reports outages.
            if outage_text(error) is None and self._warnings.is_first(type(error).__name__):
                log_failure(_log, "could not read the logouts; using those that were read before", error)

    def _load(self) -> None:
        self._stored = self._store().recent(self._lifetime)
