"""Readable names for shards."""

from __future__ import annotations

import re

_SHARD_TAG = re.compile(r"\{(?P<stream>[^{}]+):(?P<number>\d+)(\.\d+)?\}\Z")


def shard_name(key: str) -> str:
    """Return ``room, shard 2`` for the key ``zzol:{room:2.50}``. A key in any other format is returned unchanged."""
    tag = _SHARD_TAG.search(key)
    return f"{tag['stream']}, shard {tag['number']}" if tag else key
