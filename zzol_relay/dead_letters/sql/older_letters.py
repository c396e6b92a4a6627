"""Find the consumer dead letters that a replay leaves out, although selected letters must wait for them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from sqlalchemy import func, select

from zzol_relay.base.batches import batched
from zzol_relay.base.database.by_key import MAX_KEYS, force_index
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.last_applied import applied_in_channel
from zzol_relay.base.database.row_status import Status


class Selected(NamedTuple):
    id: int
    consumer: str
    channel: str
    sequence: int | None


class OlderLetters(NamedTuple):
    """``held`` selected letters would return to the list, unless the letters with the ``ids`` are replayed too."""

    held: int
    ids: list[int]


def find_older(database: Database, selection: Iterable[Selected]) -> OlderLetters:
    """Return the dead letters that precede a selected one in its channel, and can still be applied in order."""
    by_consumer: dict[str, dict[str, dict[int, int]]] = defaultdict(lambda: defaultdict(dict))
    for letter in selection:
        if letter.sequence is not None:
            by_consumer[letter.consumer][letter.channel][letter.id] = letter.sequence
    held = 0
    older = []
    for consumer, channels in by_consumer.items():
        for names in batched(list(channels), MAX_KEYS):
            left_out = defaultdict(list)
            for id_, channel, sequence in _still_in_order(database, consumer, names):
                if id_ not in channels[channel]:
                    left_out[channel].append((sequence, id_))
            for channel, others in left_out.items():
                selected = channels[channel].values()
                first, _ = min(others)
                last = max(selected)
                held += sum(sequence > first for sequence in selected)
                older += [id_ for sequence, id_ in others if sequence < last]
    return OlderLetters(held, older)


def _still_in_order(database: Database, consumer: str, channels: Iterable[str]) -> Iterable[tuple[int, str, int]]:
    table = database.tables.inbox_dead_letter
    c = table.c
    chosen = select(c.id, c.channel, c.sequence).where(c.consumer == consumer, c.channel.in_(channels))
    # A letter stays open if a republish applies its event, so it's not enough to leave out the overtaken ones.
    is_unapplied = c.sequence > func.coalesce(applied_in_channel(database.tables), 0)
    chosen = chosen.where(c.status == Status.DEAD_LETTER.value, is_unapplied)
    return database.read("dead_letters", force_index(chosen, table, f"ix_{table.name}_channel"))
