"""Point published outbox rows at their moved entries, and make the loss check cover them again. Safe to repeat.

If Redis has lost moved entries, their rows are assigned to the new shards anyway, and an ordinary repair resends them.
That works only while the stream is paused, because new events would otherwise have overtaken them.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.errors import BrokerUnavailableError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.keys import key_among, logical_stream
from zzol_relay.recovery.losses.shard_state import BEGINNING, PublishedEntry, id_after, later
from zzol_relay.recovery.losses.sql.verification import VerificationStore
from zzol_relay.reshard.redis.shards import ShardMover, ShardView
from zzol_relay.reshard.sql import ReshardStore

_CLOCK_STEP = timedelta(minutes=1)
_MAX_PAGES_WHILE_PAUSED = 20
"""Unless Redis has lost entries, a longer update follows the pause, which also blocks direct events."""


def update_moved_rows(
    database: Database, redis: ShardMover, keys: Sequence[str], after_page: Callable[[], None], paused_for: str = ""
) -> int:
    """Update the shard and entry ID of a stream's rows, given its new shards ``keys``. Return how many changed.

    ``paused_for`` is the ID of the change for which the stream is still paused, if it is.
    """
    store = ReshardStore(database)
    checks = VerificationStore(database)
    stream = logical_stream(keys[0])
    views = redis.inspect(keys)
    lost = _without_moved_entries(views, paused_for)
    progress = checks.read()
    seals = {key: progress.shards[key].given_up_until for key in keys if key in progress.shards}
    plan = views[keys[0]].installed
    if lost:
        # Redis may have lost the plan too.
        sealed = later("0-0", *seals.values())
    elif plan and plan.shards == len(keys):
        sealed = id_after(plan.moved)
    else:
        return 0
    waiting = [key for key, until in seals.items() if until == sealed]
    if not waiting:
        return 0
    now_ms = redis.now(keys[0])
    retention_ms = LayoutStore(database).all()[stream].retention_ms
    start_ms = max(0, now_ms - retention_ms) if retention_ms else 0
    # Never "0-0", which the loss check would take for a lost entry in a shard without a witness.
    start = f"{start_ms}-1"
    # For each shard, the ID from which every outbox row points to an entry that it must hold.
    bounds = {key: start if key in lost else later(start, redis.find_moved(key, ())[0] or sealed) for key in keys}
    age = timedelta(milliseconds=now_ms - min(map(entry_order, bounds.values()))[0])
    changed = 0
    since = max(progress.now - age - _CLOCK_STEP, BEGINNING)
    pages: Iterable[list[PublishedEntry]] = checks.published_in({stream: since}, progress.now)
    if paused_for and not lost:
        pages = list(itertools.islice(pages, _MAX_PAGES_WHILE_PAUSED + 1))
        if len(pages) > _MAX_PAGES_WHILE_PAUSED:
            # Updating only some of the rows would prolong the pause, and unseal nothing.
            pages = []
            waiting = []
    for page in pages:
        rows = {
            row.id: row
            for row in page
            if row.entry_id
            and entry_order(row.entry_id) < entry_order(sealed)
            and row.stream_key.startswith(keys[0].rpartition(":")[0] + ":")
        }
        by_shard: dict[str, list[tuple[int, str]]] = {}
        have_left: dict[str, list[tuple[str, str]]] = {}
        for id_, channel, event_id in store.events(rows):
            key = key_among(keys, channel if ":" in channel else event_id)
            by_shard.setdefault(key, []).append((id_, event_id))
            if key != rows[id_].stream_key:
                have_left.setdefault(rows[id_].stream_key, []).append((channel, event_id))
        for key, left in have_left.items():
            redis.delete_dedup_keys(key, left)
        locations = {}
        for key, events in by_shard.items():
            _, found = redis.find_moved(key, [(rows[id_].entry_id, event_id) for id_, event_id in events])
            for (id_, _), entry_id in zip(events, found, strict=True):
                row = rows[id_]
                location = key, entry_id or row.entry_id
                if not entry_id and key not in lost:
                    if row.stream_key in bounds:
                        bounds[row.stream_key] = later(bounds[row.stream_key], id_after(row.entry_id))
                elif location != (row.stream_key, row.entry_id):
                    locations[row] = location
        changed += store.relocate(locations)
        after_page()
    ends = redis.inspect(keys)
    if _without_moved_entries(ends, paused_for) - lost:
        raise BrokerUnavailableError("Redis was emptied or restarted")
    # After the pause, keep a shard sealed if it has lost data in the meantime. Its newer events have already been
    # republished, so republishing the moved ones would put them out of order.
    intact = {key for key in keys if ends[key].installed and ends[key].installed == views[key].installed}
    ready = (lost | intact).intersection(waiting)
    store.unseal({key: bounds[key] for key in ready if entry_order(bounds[key]) < entry_order(sealed)}, sealed)
    return changed


def _without_moved_entries(views: Mapping[str, ShardView], change: str) -> set[str]:
    """Return the shards that have lost the entries which this change moved to them. Empty if ``change`` is ''."""
    whole = {key for key, view in views.items() if view.has_copy and view.installed and view.installed.change == change}
    return views.keys() - whole if change else set()
