"""The ways in which a single Redis loses its data."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable

import redis

from zzol_relay.embedded import RedisServer

__all__ = ["RedisLosses"]


class RedisLosses:
    """Injects data loss.

    ``server`` must write an append-only file and never rewrite it. Then a copy of its directory is a backup.
    """

    def __init__(self, server: RedisServer) -> None:
        self._server = server
        self._data, self._copy = server.directory / "data", server.directory / "copy"
        self.save()

    def save(self) -> None:
        """Make the copy that ``restore`` brings back."""
        shutil.rmtree(self._copy, ignore_errors=True)
        shutil.copytree(self._data, self._copy)

    def flush(self) -> None:
        """Delete all keys. The process and its connections stay."""
        with redis.Redis.from_url(self._server.url, socket_timeout=10) as client:
            client.flushall()

    def empty(self, down: float) -> None:
        """Kill it, and start it without data after ``down`` seconds."""
        self._erase(down)
        self._server.start()

    def restore(self, down: float) -> None:
        """Kill it, and start it with the copy after ``down`` seconds."""
        self._erase(down)
        shutil.copytree(self._copy, self._data)
        self._server.start()

    def restore_twice(self, between: float, before_second: Callable[[], None]) -> None:
        """Restore the same copy twice, and let Redis run for ``between`` seconds in between."""
        self.restore(0.0)
        time.sleep(between)
        before_second()
        self.restore(0.0)

    def _erase(self, down: float) -> None:
        self._server.kill()
        shutil.rmtree(self._data)
        time.sleep(down)
