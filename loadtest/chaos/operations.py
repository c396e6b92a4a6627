"""The operator of a chaos run, which pauses, reshards and reads the status, but never runs a manual repair."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence

import msgspec
from sqlalchemy.exc import SQLAlchemyError

from loadtest.chaos.shared import DURABLE, MAX_SHARDS, ActionLog
from zzol_relay import Relay, RelayError, Settings, Stream
from zzol_relay.base.deployment.pauses import PauseKind
from zzol_relay.operations.sql.statistics import MAX_RETRIES

__all__ = ["UNDONE", "Operator"]

UNDONE = "undone"
"""The name of the alert about undone events."""
_ABOUT_PROCESSES = ("health", "circuit", "stalled", "overload")
"""Status findings to ignore, because they keep reflecting a killed process's last heartbeat for 30 seconds."""


class Operator:
    """A simulated operator that retries failed commands, as a person would.

    ``actions`` maps the step names in the schedule to functions that take a duration in seconds. Change only one stream
    at a time.
    """

    def __init__(self, settings: Settings, streams: Sequence[Stream], log: ActionLog, seed: int) -> None:
        self._settings, self._streams, self._log = settings, streams, log
        self._rng = random.Random(f"{seed} shards")
        self._shards = {stream.name: stream.shards for stream in streams}
        self._deadline = math.inf
        self._paused: set[PauseKind] = set()
        self.actions: dict[str, Callable[[float], None]] = {
            "pause-consumer": lambda seconds: self._pause("consumer", "chaos", seconds),
            "pause-room": lambda seconds: self._pause("stream", "room", seconds),
            f"pause-{DURABLE}": lambda seconds: self._pause("stream", DURABLE, seconds),
            "reshard-room": lambda _: self._reshard("room"),
            f"reshard-{DURABLE}": lambda _: self._reshard(DURABLE),
        }

    def give_up_in(self, seconds: float) -> None:
        """Set a deadline after which a failing command raises its error instead of being retried."""
        self._deadline = time.monotonic() + seconds

    def move_to(self, redis_url: str) -> None:
        """Use this Redis from now on."""
        self._settings = msgspec.structs.replace(self._settings, redis_url=redis_url)

    def resume_consumer_again(self) -> None:
        """Resume the consumer again, in case the database lost the earlier resume.

        Otherwise the consumer would stay paused, and later faults wouldn't test it.
        """
        if "consumer" not in self._paused:
            self._retry("resume chaos", lambda relay: relay.pauses.resume("consumer", "chaos"))

    def resume_again(self) -> None:
        """Repeat the resumes, which a lossy failover or restore may have undone."""
        self.resume_consumer_again()
        for stream in self._shards:
            self._resume_stream(stream)

    def change_shards_again(self) -> None:
        """Repeat the resharding, whose completion a lossy failover or restore may have undone."""
        for stream in self._shards:
            self._change_shards(stream)

    def report_restore(self) -> None:
        """Run ``zzol-relay database-restored``."""
        self._log.write("database-restored")
        environment = {**os.environ, "ZZOL_DATABASE_URL": self._settings.database_url}
        environment["ZZOL_REDIS_URL"] = self._settings.redis_url
        command = [sys.executable, "-m", "zzol_relay", "database-restored"]
        subprocess.run(command, env=environment, check=True, capture_output=True, timeout=120)

    def status(self, lost: Collection[str]) -> tuple[list[str], set[str]]:
        """Return the alert messages and the notice names, counting the ``UNDONE`` alert as a notice.

        ``lost`` has the IDs of direct events that Redis lost. If their handlers had failed, they remain in the retry
        list, so the retry alert is ignored when it covers only those events.
        """
        with self._relay() as relay:
            found = [one for one in relay.diagnose() if one.name.partition(":")[0] not in _ABOUT_PROCESSES]
            if all(str(one.event_id) in lost for one in relay.retries.list(limit=MAX_RETRIES)):
                found = [one for one in found if one.name != "retries"]
        alerts = [f"{one.problem} {one.advice}" for one in found if one.level != "notice" and one.name != UNDONE]
        return alerts, {one.name for one in found if (one.level == "notice") != (one.name == UNDONE)}

    def _resume_stream(self, stream: str) -> None:
        self._retry(f"resume {stream}", lambda relay: relay.pauses.resume("stream", stream))

    def _pause(self, kind: PauseKind, name: str, seconds: float) -> None:
        self._paused.add(kind)
        self._retry(f"pause {name}", lambda relay: relay.pauses.pause(kind, name, reason="chaos", force=True))
        time.sleep(seconds)
        self._retry(f"resume {name}", lambda relay: relay.pauses.resume(kind, name))
        self._paused.remove(kind)

    def _reshard(self, stream: str) -> None:
        shards = self._rng.choice([number for number in range(1, MAX_SHARDS + 1) if number != self._shards[stream]])
        self._shards[stream] = shards
        self._change_shards(stream)

    def _change_shards(self, stream: str) -> None:
        shards = self._shards[stream]
        # Increase the timeout on retries: on a busy machine, the consumer needs a longer pause to catch up.
        timeouts = itertools.chain((8.0, 16.0, 30.0, 60.0), itertools.repeat(120.0))
        self._retry(
            f"reshard {stream} {shards}",
            lambda relay: relay.reshard(stream, shards, timeout=next(timeouts), progress=self._log.write),
        )

    def _retry(self, what: str, command: Callable[[Relay], object]) -> None:
        while True:
            self._log.write(what)
            try:
                with self._relay() as relay:
                    command(relay)
            except (RelayError, SQLAlchemyError) as error:
                self._log.write(f"failed: {error!r}")
                if time.monotonic() > self._deadline:
                    raise
                time.sleep(0.3)
            else:
                return self._log.write("done")

    @contextlib.contextmanager
    def _relay(self) -> Iterator[Relay]:
        """Yield a relay with fresh connections, like a new ``zzol-relay`` invocation."""
        relay = Relay(self._settings.database_url, self._streams, settings=self._settings, worker=False)
        try:
            yield relay
        finally:
            relay.stop()
