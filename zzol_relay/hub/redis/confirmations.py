"""Let the sender of a kick wait until every hub has removed the user.

Each hub confirms by setting a short-lived key, which the sender polls. A sender therefore needs no running hub.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from typing import Any

import msgspec

from zzol_relay.hub.redis.member_table import alive_hubs, main_table, pairs, read_hubs

_KEY_TTL_MS = 15_000
_MIN_POLL_SECONDS = 0.002
_MAX_POLL_SECONDS = 0.05


class _Report(msgspec.Struct):
    """The fields of a ``HubReport`` that matter here."""

    name: str = ""
    confirms: bool = False


class Confirmations:
    """``run`` sends commands to the server that holds the main table. Methods may raise ``BrokerError``."""

    def __init__(self, prefix: str, run: Callable[..., Awaitable[list[Any]]]) -> None:
        self._main = main_table(prefix)
        self._run = run

    async def confirming_hubs(self) -> dict[str, str]:
        """Return the names of the live hubs that confirm directives, by hub ID.

        Call this before announcing the directive, because a hub that starts later never receives it.
        """
        now, hubs, reports = await self._run(*read_hubs(self._main), ("HGETALL", f"{self._main}:reports"))
        alive = alive_hubs(now, hubs)
        found = {hub: msgspec.json.decode(report, type=_Report) for hub, report in pairs(reports) if hub in alive}
        return {hub: report.name for hub, report in found.items() if report.confirms}

    async def confirm(self, directive_id: str, hub: str) -> None:
        await self._run(("SET", self._key(directive_id, hub), 1, "PX", _KEY_TTL_MS))

    async def wait(
        self, directive_id: str, hubs: Collection[str], deadline: float, own: Callable[[], set[str]]
    ) -> list[str]:
        """Wait until each hub has confirmed, stopped or died. Return those that haven't at ``deadline``.

        ``own`` returns the hubs that are known to be running, whatever their heartbeat says.
        """
        waiting = list(hubs)
        pause = _MIN_POLL_SECONDS
        while waiting:
            reads = [("GET", self._key(directive_id, hub)) for hub in waiting]
            now, listed, *confirmed = await self._run(*read_hubs(self._main), *reads)
            alive = alive_hubs(now, listed) | own()
            waiting = [hub for hub, is_done in zip(waiting, confirmed, strict=True) if not is_done and hub in alive]
            if not waiting or time.monotonic() >= deadline:
                break
            await asyncio.sleep(pause)
            pause = min(2 * pause, _MAX_POLL_SECONDS)
        return waiting

    def _key(self, directive_id: str, hub: str) -> str:
        return f"{self._main}:confirmed:{directive_id}:{hub}"
