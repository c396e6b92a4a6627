"""Share TLS contexts between asyncio connections.

Building a context loads the system's CA certificates, which blocks the event loop for tens of milliseconds. During an
outage, every shard would pay that cost on each attempt to reconnect.
"""

from __future__ import annotations

import dataclasses
import functools
import os
import ssl
import time
from collections.abc import Callable, Mapping
from typing import Any

_PATH_OPTIONS = ("ssl_ca_certs", "ssl_ca_path", "ssl_certfile", "ssl_keyfile")
_MAX_AGE_SECONDS = 60.0
"""Limits how long a change can go unnoticed, such as a file that is overwritten inside a CA directory."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Built:
    context: ssl.SSLContext
    file_versions: tuple[object, ...]
    expires_at: float


class _Cache:
    """Holds the latest context for one set of TLS options. It's fork-safe because it has no lock."""

    def __init__(self) -> None:
        self.built: _Built | None = None


def shared_context(options: Mapping[str, Any], build: Callable[[], ssl.SSLContext]) -> ssl.SSLContext:
    """Return the context for redis-py's connection ``options``. Call ``build`` if there is no current one."""
    cache = _cache_for(tuple((name, repr(value)) for name, value in options.items() if name.startswith("ssl_")))
    system = ssl.get_default_verify_paths()
    paths = [system.cafile, system.capath, *map(options.get, _PATH_OPTIONS)]
    # Check the files before loading them, so that a rotation during ``build`` is noticed next time.
    file_versions = tuple(_version_of(path) for path in paths if path)
    now = time.monotonic()
    built = cache.built
    if built is None or built.file_versions != file_versions or now >= built.expires_at:
        built = _Built(build(), file_versions, now + _MAX_AGE_SECONDS)
        cache.built = built
    return built.context


@functools.lru_cache(maxsize=32)
def _cache_for(tls_options: tuple[tuple[str, str], ...]) -> _Cache:
    return _Cache()


def _version_of(path: str) -> tuple[int, ...] | None:
    """Return a value that changes when the file is written or replaced, even through a symbolic link."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
