"""Apply entries to the states of one shard. No I/O."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Generic, TypeVar

import msgspec

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.entry import Entry
from zzol_relay.projections.state_type import InvalidState
from zzol_relay.subscriptions.seen_events import SeenEvents

S = TypeVar("S")

Apply = Callable[[S | None, Entry], tuple[S | None, Any]]
"""Takes a channel's state and an entry, and returns the new state and an outcome. None stands for "no state"."""


# Use gc=False because thousands of changes stay in memory, and tracking them would slow down garbage collection.
class Change(msgspec.Struct, Generic[S], frozen=True, gc=False):
    """The effect of an entry on its channel's state.

    Attributes:
        id: The entry ID.
        key: The channel's key.
        before: The state before the entry was applied.
        state: The state that ``apply`` returned.
        outcome: The outcome that ``apply`` returned.
    """

    id: str
    key: str
    before: S | None
    state: S | None
    outcome: Any


class States(Generic[S]):
    """A shard's channel states (``by_key``) as of the entry ID ``position``.

    ``recent`` holds the last ``keep`` changes that had a truthy outcome. Saved states that couldn't be decoded are
    kept in ``quarantined``, and entries for their channels are ignored.
    """

    def __init__(self, saved: dict[str, S | InvalidState], position: str, apply: Apply[S], keep: int) -> None:
        self.by_key = {key: state for key, state in saved.items() if not isinstance(state, InvalidState)}
        self.quarantined = {key: state for key, state in saved.items() if isinstance(state, InvalidState)}
        self.position = position
        self.seen = SeenEvents.up_to(position)
        """The recorded events applied so far. They are skipped if a repair or an operator resends them."""
        self.count: int | None = None
        """The number of entries ever added to the shard up to ``position``, including trimmed ones, if known."""
        self.incomplete = False
        """Whether entries were trimmed before they were applied."""
        self.rewound_at = 0
        """See ``Projection.rewound_at``."""
        self.recent: OrderedDict[str, Change[S]] = OrderedDict()
        self.unsaved: set[str] = set()
        """The keys of the channels that have received an entry since the last snapshot."""
        self._apply = apply
        self._keep = keep
        self._evicted_up_to = position

    def apply(self, entry: Entry) -> Change[S] | None:
        """Apply the next entry and return the change, or None if its channel has no key or its event is a repeat."""
        self.position = entry.id
        if self.count is not None:
            self.count += 1
        key = entry.key
        if key is None or self.seen.check_repeat(entry, with_republished=True):
            return None
        if key in self.quarantined:
            return Change(entry.id, key, None, None, None)
        self.unsaved.add(key)
        before = self.by_key.get(key)
        state, outcome = self._apply(before, entry)
        if state is None:
            self.by_key.pop(key, None)
        else:
            self.by_key[key] = state
        change = Change(entry.id, key, before, state, outcome)
        if outcome:
            self.recent[entry.id] = change
            if len(self.recent) > self._keep:
                self._evicted_up_to, _ = self.recent.popitem(last=False)
        return change

    def remembers(self, entry_id: str) -> bool:
        """Return whether the entry is within the range that ``recent`` covers, whether or not it had an outcome."""
        if entry_id == self.position:
            return entry_id != self._evicted_up_to
        return entry_order(self._evicted_up_to) < entry_order(entry_id) < entry_order(self.position)

    def rewind(self, position: str, lost_to: str) -> None:
        """Handle a possible loss of entries up to ``lost_to``. Redis may reuse the entry IDs after ``position``."""
        self.position = self._evicted_up_to = position
        self.count = None
        self.seen.lost(lost_to)
        self.recent.clear()
