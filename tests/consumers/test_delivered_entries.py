"""After Redis lost entries, a reader reads its shard again. It must deliver every new entry, and no old one."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.entry import Entry
from zzol_relay.subscriptions.shard import DeliveredEntries

pytestmark = pytest.mark.quick


def entry(number: int, event: str = "") -> Entry:
    return Entry(f"{number}-0", (b"specversion", b"1.0", b"id", (event or f"e{number}").encode()))


def numbers(entries):
    return [int(each.id.partition("-")[0]) for each in entries]


def test_ids_are_compared_as_numbers():
    assert entry_order("") == (0, 0) < entry_order("5-0") < entry_order("5-10") < entry_order("10-2")


def test_a_shard_that_began_empty_delivers_everything_unknown():
    delivered = DeliveredEntries(limit=3)
    delivered.start("10-0")
    delivered.take_undelivered([entry(11), entry(12)])
    delivered.read_again("12-0", restored=False)
    assert numbers(delivered.take_undelivered([entry(1), entry(11, "other"), entry(12), entry(13)])) == [1, 11, 13]


def test_without_a_loss_entries_pass_unchanged():
    delivered = DeliveredEntries()
    delivered.start("10-0")
    batch = [entry(11)]
    assert delivered.take_undelivered(batch) is batch


@given(st.integers(0, 20), st.lists(st.integers(1, 5), min_size=1, max_size=8), st.integers(1, 10), st.data())
def test_only_new_entries_come_after_any_loss(start, gaps, limit, data):
    """This holds for any read entries, any lost end and any size of the memory."""
    delivered = DeliveredEntries(limit)
    delivered.start(f"{start}-0")
    ids = [start + sum(gaps[: i + 1]) for i in range(len(gaps))]
    delivered.take_undelivered([entry(n) for n in ids])
    kept = data.draw(st.integers(0, len(ids)))
    before = list(range(start + 1))[-3:] if start else []
    survivors = [*before, *ids[:kept]]
    last = survivors[-1] if survivors else 0
    new = [last + n for n in range(1, 6)]
    delivered.read_again(f"{ids[-1]}-0", restored=True)
    # A new entry with an id below the floor looks like an old one. Redis gives such an id only if it lost more entries
    # than the reader remembers, and its clock is behind as well.
    visible = [n for n in new if (n, 0) > entry_order(delivered.floor)]
    stream = [entry(n) for n in survivors] + [entry(n, f"new{n}") for n in new]
    found = [each for i in range(0, len(stream), 3) for each in delivered.take_undelivered(stream[i : i + 3])]
    assert numbers(found) == visible
