"""The tables of the pages say what the code does."""

import re
import uuid
from datetime import UTC, datetime

import pytest

from tests.support.processes import ROOT
from zzol_relay import Event, EventError, Settings
from zzol_relay.base.events.data import encode_data
from zzol_relay.base.events.event import entry_fields, validate

pytestmark = pytest.mark.docs

EVENTS = (ROOT / "docs" / "reference/events.md").read_text(encoding="utf-8")
ENTRIES = (ROOT / "docs" / "reference/read-streams.md").read_text(encoding="utf-8")


def names(fields):
    return [str(name) for name in fields[::2]]


def test_fields_of_an_entry():
    rows = re.findall(r"^\| `(\w+)` \| (yes|recorded events|if set|if sent again) \|", ENTRIES, re.MULTILINE)
    event_id, now = uuid.uuid4(), datetime.now(UTC)
    small = Event("room", "created", event_id=event_id, occurred_at=now)
    assert names(entry_fields(small, b"null", "x")) == [name for name, when in rows if when == "yes"]
    full = Event(
        "room:A", "created", sequence=1, event_id=event_id, occurred_at=now, correlation_id="c", causation_id="d",
        traceparent="00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", latest="bob",
    )  # fmt: skip
    assert names(entry_fields(full, b"null", "x")) == [name for name, when in rows if when != "if sent again"]
    assert [name for name, when in rows if when == "if sent again"] == [
        "formerids",
        "restored",
        "restoredfrom",
        "replay",
    ]


LIMITS = {
    name: int(limit)
    for cell, limit in re.findall(r"^\| (`[^|]+) \| (\d+)", EVENTS.partition("## Limits")[2], re.MULTILINE)
    for name in re.findall(r"`(\w+)`", cell)
}


@pytest.mark.parametrize("field", sorted(LIMITS))
def test_the_largest_value_is_allowed_and_one_more_is_not(field):
    def check(limit):
        fields = {field: limit if field in ("sequence", "schema_version") else "x" * limit}
        channel = f"{fields.pop('stream', 'room')}:{fields.pop('key', 'A')}"
        # JSON puts a text between two quotation marks.
        encode_data(fields.pop("data", "")[2:], Settings().max_payload_bytes)
        validate(Event(channel, fields.pop("type", "created"), **fields))

    check(LIMITS[field])
    with pytest.raises(EventError):
        check(LIMITS[field] + 1)


@pytest.mark.parametrize(
    "name",
    [
        "architecture",
        "consumers",
        "direct",
        "embedding",
        "events",
        "failovers",
        "guarantees",
        "rare-limits",
        "sessions",
        "sql",
        "sql-reference",
        "webhook-reference",
        "webhooks",
    ],
)
def test_settings_on_the_pages_exist(name):
    (page,) = (ROOT / "docs").glob(f"*/{name}.md")
    text = page.read_text(encoding="utf-8")
    known = set(Settings.__struct_fields__)
    prefixes = tuple({setting.partition("_")[0] + "_" for setting in known})
    mentioned = {word for word in re.findall(r"\(`(\w+)`\)", text) if word.startswith(prefixes)}
    assert mentioned <= known


def test_the_links_of_the_readme_lead_to_files():
    links = re.findall(r"\]\(([\w./-]+)[#)]", (ROOT / "README.md").read_text(encoding="utf-8"))
    assert links
    assert [link for link in links if not (ROOT / link).exists()] == []
