"""Two ways to let a backlog grow for ``kill-busy-worker``.

Each holds the consumers back while it calls ``wait``. It returns when they are in the middle of the backlog, with the
number of events that are left.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.sql.pauses import PauseStore
from zzol_relay.loadtest.game.private.backlog import GameBacklog
from zzol_relay.loadtest.game.private.commands import Command

_ACTOR = "zzol-relay loadtest"


def by_suspending_workers(workers: Sequence[Command], backlog: GameBacklog, wait: Callable[[], object]) -> int:
    with contextlib.ExitStack() as held:
        for worker in workers:
            worker.pause()
            held.callback(worker.resume)
        wait()
        before = backlog.count()
    return backlog.wait_until_midway(before)


def by_pausing_consumers(database: Database, backlog: GameBacklog, wait: Callable[[], object]) -> int:
    """Pause consumers that run in the web server. A frozen server would accept no requests, so no lag would grow."""
    pauses = PauseStore(database)
    with contextlib.ExitStack() as held:
        for name in backlog.consumers:
            pauses.add("consumer", name, "so that a backlog grows", _ACTOR)
            held.callback(pauses.remove, "consumer", name, _ACTOR)
        wait()
        before = backlog.count()
    return backlog.wait_until_midway(before)
