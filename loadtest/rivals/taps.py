"""From a player through Redis to the room: the work of ``bench taps`` on ``zzol-relay serve`` and on socket.io."""

from __future__ import annotations

import functools
from collections.abc import Collection

from loadtest.bench.tap_players import Dialect
from loadtest.bench.tap_table import FULL, SERVE, Plan, Program
from loadtest.bench.taps import medians, ratio, speed
from loadtest.harness.measuring import interleave
from loadtest.harness.servers import Services
from loadtest.rivals.installed import PROGRAMS, environment

__all__ = ["compare_taps"]

_SOCKETIO = Dialect("/socket.io/?EIO=4&transport=websocket&room={channel}", "40", b"40{", '42%d["tap",%b]', b"2", b"3")


def compare_taps(names: Collection[str], rounds: int = 5, plan: Plan = FULL) -> dict[str, dict[str, float]]:
    """The medians of ``hub`` and ``socket.io``, as far as they are among ``names``. They take turns."""
    script = str(PROGRAMS / "socketio_taps.js")
    socketio = Program(
        lambda port, redis_url, config: ("node", script, port, redis_url),
        _SOCKETIO,
        {"NODE_PATH": environment()["NODE_PATH"]},
    )
    programs = {name: each for name, each in {"hub": SERVE, "socket.io": socketio}.items() if name in names}
    if not programs:
        return {}
    with Services("mariadb") as services:
        turns = {name: functools.partial(speed, services, program, plan) for name, program in programs.items()}
        found = interleave(turns, rounds=rounds, warmup=0)
    figures = {name: medians(each) for name, each in found.items()}
    if len(found) == 2:
        for name, key in ("cpu", "cpu_us_per_tap"), ("rate", "taps_per_s"):
            figures["hub"][f"{name}_percent_of_socketio"] = 100 * ratio(found["hub"], found["socket.io"], key)
    return figures
