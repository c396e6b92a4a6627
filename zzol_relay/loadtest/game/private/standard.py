"""The faults of ``--fault standard``.

The busy kill lets consumer lag build up, and kills the workers while they drain it.
"""

from __future__ import annotations

import random

from zzol_relay.loadtest.faults import Fault

STANDARD = "standard"
SECONDS = 30.0
ROOMS = 6
RATE = 1.0
"""The load, unless the user chooses another. It is light, because an overload would hide what the faults do."""

_AT = (0.25, 0.42, 0.59)
"""Start times, as fractions of the load's duration. The rest shows whether the game has recovered."""
_BACKEND_AT = 0.08
_BUSY_AFTER_BACKEND_AT = 0.17
_SHIFT = 0.03


def standard_faults(
    seconds: float,
    seed: int,
    *,
    has_consumers: bool,
    has_database_server: bool,
    has_backend: bool = False,
    wait_for_work: float = 0.0,
) -> list[Fault]:
    """Plan the standard faults.

    The seed chooses their order, and shifts their times. The busy kill waits ``wait_for_work`` for a consumer.

    They never overlap, also on a slow machine: a sound web server may refuse to start while the database is down.
    """
    rng = random.Random(seed)
    kinds = [("redis-down", 3.0), ("kill-instance", 1.0)]
    if has_database_server:
        kinds.append(("mysql-restart", 0.0))
    rng.shuffle(kinds)
    planned = list(zip(_AT, kinds, strict=False))
    if has_consumers:
        # First, because the next worker has to wait for consumer_lease, and only a game that runs makes a backlog.
        planned.insert(0, (_BUSY_AFTER_BACKEND_AT if has_backend else _SHIFT, ("kill-busy-worker", 3.0)))
    if has_backend:
        # Right after another fault, the players may not be back yet, and an idle backend has nothing to lose.
        planned.insert(0, (_BACKEND_AT, ("kill-backend", 1.0)))
    faults = []
    for fraction, (kind, length) in planned:
        at = round((fraction + rng.uniform(0, _SHIFT)) * seconds, 1)
        waits_for_work = wait_for_work if kind == "kill-busy-worker" else 0.0
        faults.append(Fault(kind, at, length, waits_for_others=True, waits_for_work=waits_for_work))
    return faults
