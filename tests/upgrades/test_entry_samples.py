"""Samples of stream entries, as literal bytes. Never edit a sample: users' servers contain such data."""

import pytest

from zzol_relay.base.redis.entry import Entry, ids_before_republish

pytestmark = pytest.mark.upgrades


def test_a_republished_entry_names_its_earlier_entries():
    entry = Entry("1798400009000-0", [b"restored", b"true", b"restoredfrom", b"1798400005000-2 1798400000000-0"])
    assert ids_before_republish(entry) == ["1798400005000-2", "1798400000000-0"]
