"""Find the dead letters that a replay leaves out, although selected letters must wait for them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import MAX_KEYS

InOrder = Callable[[str, Mapping[str, Mapping[int, int]]], Iterable[Any]]
"""Takes a consumer, and the selected letters' sequence numbers by channel and row number. Returns the row number,
channel and sequence number of the dead letters in those channels that can still be applied in order."""


class Selected(NamedTuple):
    id: int
    consumer: str
    channel: str
    sequence: int | None


class OlderLetters(NamedTuple):
    """The ``held`` letters stay in the list unless the ``older`` ones are replayed too. Both are row numbers."""

    held: list[int]
    older: list[int]


def find_older(selection: Iterable[Selected], still_in_order: InOrder) -> OlderLetters:
    """Return the dead letters that precede a selected one in its channel, and can still be applied in order."""
    by_consumer: dict[str, dict[str, dict[int, int]]] = defaultdict(lambda: defaultdict(dict))
    for letter in selection:
        if letter.sequence is not None:
            by_consumer[letter.consumer][letter.channel][letter.id] = letter.sequence
    found = OlderLetters(held=[], older=[])
    for consumer, channels in by_consumer.items():
        for names in batched(list(channels), MAX_KEYS):
            left_out = defaultdict(list)
            for id_, channel, sequence in still_in_order(consumer, {name: channels[name] for name in names}):
                if id_ not in channels[channel]:
                    left_out[channel].append((sequence, id_))
            for channel, others in left_out.items():
                selected = channels[channel]
                first, _ = min(others)
                last = max(selected.values())
                found.held.extend(id_ for id_, sequence in selected.items() if sequence > first)
                found.older.extend(id_ for sequence, id_ in others if sequence < last)
    return found
