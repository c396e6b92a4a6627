"""Refuse to reshard under a ``key_prefix`` that the deployment doesn't use.

The shard count in the database applies to every prefix. Under the wrong one, resharding would move empty shards and
switch the count, which strands the real shards' events.

No table stores the prefix itself, but several store shard keys. These can have more than one prefix, because a
deployment may have changed its prefix, or may have run a worker without it. The prefix with the newest event counts.
"""

from __future__ import annotations

from collections.abc import Mapping

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import ReshardError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.keys import logical_stream, prefix_of
from zzol_relay.recovery.losses.shard_state import later
from zzol_relay.recovery.losses.sql.verification import VerificationStore
from zzol_relay.reshard.redis.shards import ShardView
from zzol_relay.reshard.sql import ReshardStore

_NO_ENTRY = "0-0"


def require_key_prefix(database: Database, stream: str, own: str, views: Mapping[str, ShardView]) -> None:
    """Raise ``ReshardError`` if the stream's prefix isn't ``own``. ``views`` describes the shards under ``own``."""
    store = ReshardStore(database)
    in_use = store.keys_in_use(stream)
    newest = _newest_entries(database, stream, in_use)
    has_groups = any(view.groups for view in views.values())
    own_newest = later(newest.get(own, _NO_ENTRY), *(view.last_id for view in views.values()))
    has_events = own_newest != _NO_ENTRY
    is_known = own in newest or has_groups or has_events
    stored = max(sorted(newest), key=lambda prefix: entry_order(newest[prefix]), default=own)
    last_recorded = store.last_recorded_key(stream)
    if last_recorded and later(own_newest, *newest.values()) in {entry_id for _, entry_id in in_use}:
        # A replay or a repair publishes an old row late, under its old prefix, so the order of recording decides.
        stored = prefix_of(last_recorded)
    elif is_known and entry_order(own_newest) >= entry_order(newest.get(stored, _NO_ENTRY)):
        stored = own
    if stored == own:
        return
    # A prefix that was just changed has no events yet. The default prefix is also known if a worker merely lacked the
    # setting, but such a worker creates no consumer groups.
    is_deliberate = own != Settings().key_prefix or has_groups
    if is_known and is_deliberate and not has_events:
        return
    raise ReshardError(
        f"the stream {stream} is stored under the key_prefix {stored}, but this command uses {own}. Set key_prefix as"
        f" in your application (--key-prefix {stored}). If you have changed the prefix to {own}, first publish an"
        " event with the new prefix"
    )


def _newest_entries(database: Database, stream: str, in_use: list[tuple[str, str]]) -> dict[str, str]:
    """Return the ID of the stream's newest entry under each prefix that the database knows."""
    states = VerificationStore(database).read().shards
    entries = [(key, state.witness.entry_id) for key, state in states.items() if logical_stream(key) == stream]
    entries += in_use
    newest: dict[str, str] = {}
    for key, entry_id in entries:
        prefix = prefix_of(key)
        newest[prefix] = later(newest.get(prefix, _NO_ENTRY), entry_id)
    return newest
