"""What recovery has to know of the consumers. They stand above it, so the process passes this in."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol


class Bookmarks(Protocol):
    """Gives, for each of these shards and by consumer, the entry below which the database has all its work."""

    def __call__(self, keys: Collection[str], consumers: Collection[str] = ()) -> Mapping[str, Mapping[str, str]]: ...
