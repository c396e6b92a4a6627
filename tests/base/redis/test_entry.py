"""Other programs may write any entry. If reading an attribute raised, a listener would miss the whole batch."""

import pytest

from zzol_relay import Entry

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("value", [b"", b"abc", b"1.5", b"\xff", b"9" * 10_000])
def test_a_field_that_is_no_number_counts_as_missing(value):
    entry = Entry("1-0", [b"sequence", value, b"schemaversion", value])
    assert (entry.sequence, entry.schema_version) == (None, 1)


@pytest.mark.filterwarnings("ignore:Entry.aggregate_:DeprecationWarning")
def test_no_attribute_raises_for_incomplete_entries():
    for raw in ([], [b"\xff"], [b"\xff", b"\xff"], [name for name in (b"id", b"type", b"subject") for _ in "ab"]):
        entry = Entry("1-0", raw)
        names = [name for name in dir(Entry) if not name.startswith("_")]
        assert "channel" in names
        for name in names:
            getattr(entry, name)
