"""One clock for this process and its private servers. It stands still unless a schedule moves it.

The servers read it from a file, through libfaketime. No other program sees it.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from sqlalchemy import Pool, event

from zzol_relay.base.errors import EmbeddedServiceError

LIBFAKETIME = next(Path("/usr/lib").glob("**/faketime/libfaketimeMT.so.1"), None)


class Clock:
    def __init__(self, directory: Path) -> None:
        if LIBFAKETIME is None:
            raise EmbeddedServiceError("the schedules need libfaketime; install it (Debian: libfaketime)")
        self._file = directory / "time"
        self._next_file = directory / "next-time"
        # MariaDB measures its timers when it starts, which never ends if they stand still.
        self._file.write_text("+0")
        self.milliseconds = 0
        """Since 1970, as in the id of an entry."""

    def command(self, argv: list[str]) -> list[str]:
        """The command line that runs a server with this clock."""
        variables = {
            # libfaketime hangs with jemalloc, which Redis uses. The C library in front of it has another malloc.
            "LD_PRELOAD": f"{LIBFAKETIME} libc.so.6",
            "FAKETIME_TIMESTAMP_FILE": self._file,
            "FAKETIME_FMT": "%s",
            "FAKETIME_NO_CACHE": 1,
            "FAKETIME_DONT_FAKE_MONOTONIC": 1,
            "TZ": "UTC0",
        }
        return ["env", *(f"{name}={value}" for name, value in variables.items()), *argv]

    @staticmethod
    def clean_up_after(pid: int) -> None:
        """libfaketime leaves two files behind if its process is killed."""
        for name in (f"faketime_shm_{pid}", f"sem.faketime_sem_{pid}"):
            Path("/dev/shm", name).unlink(missing_ok=True)

    def now(self) -> float:
        return self.milliseconds / 1000

    def advance(self, seconds: float) -> None:
        self.milliseconds += round(seconds * 1000)
        # Half a millisecond more, so that a rounding error cannot give a server the millisecond before.
        self._next_file.write_text(f"{self.now() + 0.0005:.4f}")
        self._next_file.replace(self._file)

    def tick(self) -> None:
        """Each request takes a millisecond."""
        self.advance(0.001)

    @contextmanager
    def in_sessions(self) -> Iterator[None]:
        """For a database server with the real time: each connection is told the time when it leaves its pool."""

        def set_time(connection: Any, *_: object) -> None:
            with connection.cursor() as cursor:
                cursor.execute(f"SET timestamp = {self.now():.3f}")

        event.listen(Pool, "checkout", set_time)
        try:
            yield
        finally:
            event.remove(Pool, "checkout", set_time)

    @contextmanager
    def in_this_process(self) -> Iterator[None]:
        """Begins at a whole minute, so that the same steps meet the same seconds."""
        minutes = max(self.now(), time.time()) // 60 + 1
        self.milliseconds = int(minutes) * 60_000
        self.tick()
        with mock.patch("time.time", self.now), mock.patch("time.monotonic", self.now):
            yield
