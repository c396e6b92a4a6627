"""Reads the streams again and again while the chaos lasts, because losses and the retention destroy the evidence."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

import redis

from loadtest.chaos.evidence import read_entries
from loadtest.chaos.facts import Entry
from loadtest.chaos.shared import ALL_KEYS
from zzol_relay import RelayError

__all__ = ["watch_streams"]

_EVERY = 1.5


@contextlib.contextmanager
def watch_streams(redis_url: Callable[[], str]) -> Iterator[list[list[Entry]]]:
    """Yields a list that grows while the block runs. Each item is what one shard had at one moment.

    ``redis_url`` says where Redis is now.
    """
    views: list[list[Entry]] = []
    stop = threading.Event()

    def watch() -> None:
        newest: dict[str, list[Entry]] = {}
        while not stop.wait(_EVERY):
            for key in ALL_KEYS:
                try:
                    entries = read_entries(redis_url(), [key], timeout=1.0)
                except (redis.RedisError, RelayError, OSError):
                    break
                if key in newest and entries[: len(newest[key])] == newest[key]:
                    newest[key][:] = entries
                else:
                    views.append(entries)
                    newest[key] = entries

    thread = threading.Thread(target=watch, name="watch-streams", daemon=True)
    thread.start()
    try:
        yield views
    finally:
        stop.set()
        thread.join()
