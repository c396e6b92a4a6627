"""The Lua scripts that run inside Redis. The header of each file describes its keys, arguments and replies."""

from __future__ import annotations

import hashlib
from importlib.resources import files

__all__ = [
    "EPOCH",
    "FIND_ENTRIES",
    "FIND_MOVED",
    "FORGET",
    "GUARD",
    "HUB_REGISTRY",
    "MEMBER_LEASE",
    "PROJECTION_LEASE",
    "PROJECTION_SAVE",
    "PUBLISH",
    "PUBLISH_SHA",
    "QUIET_CHANNELS",
    "REMEMBERED",
    "RESHARD",
    "SEARCH_ENTRIES",
    "SHARD_LEASE",
    "STREAM_STATE",
    "TRIM",
    "VERIFY_ENTRIES",
]


def _read(name: str) -> str:
    lines = files(__package__).joinpath(name).read_text(encoding="utf-8").splitlines()
    # Many scripts are sent with each call. Their comments need not be.
    return "\n".join(line for line in lines if not line.lstrip().startswith("--"))


EPOCH = _read("detect_data_loss.lua")
FIND_ENTRIES = _read("find_entries.lua")
FIND_MOVED = _read("find_moved.lua")
FORGET = _read("forget.lua")
GUARD = _read("guard.lua")
HUB_REGISTRY = _read("hub_registry.lua")
MEMBER_LEASE = _read("member_lease.lua")
PROJECTION_LEASE = _read("projection_lease.lua")
PROJECTION_SAVE = _read("projection_save.lua")
PUBLISH = _read("publish.lua")
QUIET_CHANNELS = _read("quiet_channels.lua")
REMEMBERED = _read("remembered.lua")
RESHARD = _read("reshard.lua")
SEARCH_ENTRIES = _read("search_entries.lua")
SHARD_LEASE = _read("shard_lease.lua")
STREAM_STATE = _read("stream_state.lua")
TRIM = _read("trim.lua")
VERIFY_ENTRIES = _read("verify_entries.lua")

PUBLISH_SHA = hashlib.sha1(PUBLISH.encode(), usedforsecurity=False).hexdigest()
"""The name under which Redis knows the loaded script ``PUBLISH``."""
