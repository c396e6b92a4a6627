"""Check dormant shards in turn, so that the cost of a round doesn't grow with their number.

A shard is *dormant* if it owes no entry: all are past the retention period, and handled by every group. A loss there
needs no repair. A round still checks it as soon as it has a new row, its consumer groups change, or another shard has
entered a new epoch.
"""

from __future__ import annotations

from collections.abc import Mapping

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.info import GroupInfo
from zzol_relay.recovery.losses.shard_state import UNVERIFIED, ShardState

_MIN_SHARDS_PER_ROUND = 2
_MAX_ROUNDS_PER_TURN = 20


def shards_to_skip(states: Mapping[str, ShardState], round_number: int) -> set[str]:
    """Return the dormant shards whose turn doesn't fall in this round."""
    dormant = sorted(key for key, state in states.items() if _is_dormant(state))
    rounds = max(1, min(_MAX_ROUNDS_PER_TURN, len(dormant) // _MIN_SHARDS_PER_ROUND))
    return set(dormant).difference(dormant[round_number % rounds :: rounds])


def is_unchanged(state: ShardState, groups: Mapping[str, GroupInfo]) -> bool:
    """Return whether a dormant shard still has its saved groups, and none of them has had anything to handle."""
    kept_from = entry_order(state.kept_from)
    are_idle = all(not group.pending and entry_order(group.last_read) < kept_from for group in groups.values())
    return are_idle and groups.keys() == state.groups


def _is_dormant(state: ShardState) -> bool:
    is_sound = state.doubted_at is None and state.witness.mark != UNVERIFIED.mark
    return is_sound and entry_order(state.witness.entry_id) < entry_order(state.kept_from)
