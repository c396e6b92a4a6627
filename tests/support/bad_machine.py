"""The programs of ``--disturb``. Each ends when its standard input is closed.

``neighbour SEED`` is busy for half of its time. ``freezer GAP LOG`` freezes its parent, and the processes below that.
It reads a seed for each test, and one for its setup. The seed's first word says which of them begins.
"""

import contextlib
import os
import queue
import random
import re
import select
import signal
import sys
import threading
import time
from pathlib import Path

import psutil

SHORTEST_FREEZE = 1.0
LONGEST_FREEZE = 4.0
REST = 10.0
"""Seconds without a freeze after each, within one test. A machine that never runs passes no test."""


def neighbour(seed: str) -> None:
    chance = random.Random(seed)
    while not select.select([sys.stdin], [], [], chance.uniform(0, 5))[0]:
        busy_until = time.monotonic() + chance.uniform(0, 5)
        while time.monotonic() < busy_until:
            pass


def freezer(gap: float, log: Path) -> None:
    tests = psutil.Process(os.getppid())
    seeds: queue.SimpleQueue[str] = queue.SimpleQueue()
    threading.Thread(target=_read_seeds, args=(seeds,), daemon=True).start()
    seed = seeds.get()
    while seed:
        seed = _disturb_one_phase(tests, seed, gap, seeds, log)


def _read_seeds(seeds: queue.SimpleQueue[str]) -> None:
    for line in sys.stdin:
        seeds.put(line)
    seeds.put("")


def _disturb_one_phase(tests: psutil.Process, seed: str, gap: float, seeds: queue.SimpleQueue[str], log: Path) -> str:
    """Freeze processes until the next test or setup begins. Returns its seed, or "" at the end."""
    phase = seed.split()[0]
    chance = random.Random(seed)
    began = time.monotonic()
    rest = 0.0
    while True:
        with contextlib.suppress(queue.Empty):
            return seeds.get(timeout=rest + chance.expovariate(1 / gap))
        seconds = chance.uniform(SHORTEST_FREEZE, LONGEST_FREEZE)
        with contextlib.suppress(psutil.NoSuchProcess):
            name, victims = _choose(tests, chance)
            with log.open("a") as lines:
                print(f"after {time.monotonic() - began:.2f} s of the {phase}, for {seconds:.2f} s: {name}", file=lines)
            _freeze(victims, seconds)
        rest = REST


def _choose(tests: psutil.Process, chance: random.Random) -> tuple[str, list[psutil.Process]]:
    # A shell that only waits for the end of the tests is no part of any.
    children = [each for each in tests.children() if each.pid != os.getpid() and "watchdog" not in each.cmdline()]
    kind = chance.choice(("tests", "child", "child", "all"))
    if kind == "all":
        return "all processes", [tests, *(each for child in children for each in _family(child))]
    if kind == "child" and children:
        child = chance.choice(sorted(children, key=psutil.Process.create_time))
        return f"{child.name()} (process {child.pid})", _family(child)
    return "the test's process", [tests]


def _family(process: psutil.Process) -> list[psutil.Process]:
    return [process, *process.children(recursive=True)]


def _freeze(victims: list[psutil.Process], seconds: float) -> None:
    """Stop the processes for a while. One that a test has stopped, before or meanwhile, stays so."""
    stopped = []
    try:
        for victim in victims:
            with contextlib.suppress(psutil.NoSuchProcess):
                if victim.status() != psutil.STATUS_STOPPED:
                    victim.suspend()
                    stopped.append(victim)
        time.sleep(seconds)
    finally:
        # The test's process last, so that it sends no signal between the question and the answer.
        for victim in reversed(stopped):
            with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
                if not _has_pending_stop(victim):
                    victim.resume()


def _has_pending_stop(process: psutil.Process) -> bool:
    """A SIGSTOP for a process that is stopped already stays pending."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    pending = int(re.search(r"ShdPnd:\s*(\w+)", status)[1], 16)
    is_stopped = process.status() == psutil.STATUS_STOPPED
    return is_stopped and bool(pending & 1 << signal.SIGSTOP - 1)


if __name__ == "__main__":
    if sys.argv[1] == "neighbour":
        neighbour(sys.argv[2])
    else:
        freezer(float(sys.argv[2]), Path(sys.argv[3]))
