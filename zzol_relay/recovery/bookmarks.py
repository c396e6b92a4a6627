"""Recovery's access to the consumers' committed offsets. Consumers are a higher layer, so the process injects it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol


class Bookmarks(Protocol):
    """Returns the committed offsets, by shard and consumer: the entry below which the database has all its work."""

    def __call__(self, keys: Collection[str], consumers: Collection[str] = ()) -> Mapping[str, Mapping[str, str]]: ...
