"""Long lists are cut into parts."""

import pytest

from zzol_relay.base.batches import batched

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("items", "parts"),
    [([], []), ([1], [[1]]), ([1, 2, 3, 4], [[1, 2], [3, 4]]), ((1, 2, 3), [(1, 2), (3,)])],
)
def test_every_item_is_in_one_part_and_no_part_is_empty(items, parts):
    assert list(batched(items, 2)) == parts
