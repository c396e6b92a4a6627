"""``Event``, its validation, and its fields in a stream."""

import dataclasses
import enum
import uuid
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zzol_relay.base.errors import InvalidEventError, PayloadTooLargeError
from zzol_relay.base.events.data import encode_data
from zzol_relay.base.events.event import MAX_KEY, MAX_NAME, MAX_SEQUENCE, Event, entry_fields, validate
from zzol_relay.base.events.event_defaults import RANDOM_BITS, uuid7

pytestmark = pytest.mark.quick

GOOD = Event("room:방-1", "room.created", {"n": 1})


def test_valid_events_are_accepted():
    validate(GOOD)
    validate(Event("s", "x"))


BAD: dict[str, list[Any]] = {
    "type": ["", "a b", "x" * 129, 7],
    "channel": [
        "a b:c", "s" * (MAX_NAME + 1), "room\n", None, ":A", "room:", "room:padded ", "room:a\x00b",
        "room:" + "x" * (MAX_KEY + 1),
    ],
    "sequence": [0, True, MAX_SEQUENCE + 1],
    "schema_version": [0, "1"],
    "event_id": ["6f9f"],
    "occurred_at": [
        datetime(2026, 1, 1), "2026-01-01", datetime.min.replace(tzinfo=UTC),
        datetime.min.replace(tzinfo=timezone(timedelta(hours=9))),
        datetime.max.replace(tzinfo=timezone(-timedelta(hours=9))),
    ],
    "correlation_id": ["x" * 129],
    "causation_id": [""],
    "traceparent": ["00-xyz"],
}  # fmt: skip


@pytest.mark.parametrize(("field", "value"), [(field, value) for field, values in BAD.items() for value in values])
def test_the_error_names_the_invalid_field(field, value):
    with pytest.raises(InvalidEventError) as caught:
        validate(dataclasses.replace(GOOD, **{field: value}))
    assert caught.value.field == field


def test_a_sequence_needs_a_key():
    with pytest.raises(InvalidEventError, match="sequence"):
        validate(Event("room", "t", sequence=1))


@dataclasses.dataclass
class Score:
    value: Any


class Limit(enum.Enum):
    NONE = float("nan")
    SOME = 1.5


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf"), Limit.NONE])
def test_nan_is_refused_although_orjson_would_write_null(value):
    for data in (value, {"a": [1, {"b": value}]}, [None, (value,)], Score(value), Score([value])):
        with pytest.raises(InvalidEventError, match="NaN"):
            encode_data(data, 1000)
    assert encode_data([Score(1.5), Limit.SOME, None], 1000) == b'[{"value":1.5},1.5,null]'


def test_string_enums_are_written_as_their_values():
    """An f-string would write the member's name instead."""

    class Room(str, enum.Enum):  # noqa: UP042
        CHANNEL = "room:ABCD"

    event = dataclasses.replace(GOOD, channel=Room.CHANNEL)
    assert event.channel == "room:ABCD"
    fields = entry_fields(dataclasses.replace(event, event_id=uuid.uuid4(), occurred_at=datetime.now(UTC)), b"1", "s")
    assert fields[fields.index("subject") + 1] == "room:ABCD"


@pytest.mark.parametrize("value", [object(), {(1,): 2}, {"a": {1, 2}}, b"bytes", 1 << 1024, "\ud800", complex(1, 2)])
def test_data_that_is_not_json_is_refused(value):
    with pytest.raises(InvalidEventError) as caught:
        encode_data({"v": value}, 1000)
    assert caught.value.field == "data"


def test_datetimes_in_data_need_a_time_zone():
    with pytest.raises(InvalidEventError, match="no time zone"):
        encode_data({"at": datetime(2026, 1, 1)}, 1000)
    assert encode_data([datetime(2026, 1, 1, tzinfo=UTC)], 1000) == b'["2026-01-01T00:00:00+00:00"]'


def test_a_payload_may_reach_the_limit_but_not_exceed_it():
    assert len(encode_data("x" * 98, 100)) == 100
    with pytest.raises(PayloadTooLargeError) as caught:
        encode_data("x" * 99, 100)
    assert (caught.value.size, caught.value.limit) == (101, 100)


texts = st.text(st.characters(exclude_categories=["Cs"]))
json_values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.floats(allow_nan=False, allow_infinity=False) | texts,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(texts, inner, max_size=4),
    max_leaves=20,
)


@pytest.mark.extended
@given(json_values)
def test_every_json_value_survives_the_round_trip(value):
    assert orjson.loads(encode_data(value, 1 << 20)) == value


def test_an_entry_has_the_attributes_of_cloudevents():
    event = dataclasses.replace(
        GOOD,
        event_id=uuid.UUID(int=7),
        occurred_at=datetime(2026, 1, 2, 12, tzinfo=timezone(timedelta(hours=9))),
        sequence=12,
        correlation_id="c",
        causation_id="d",
        traceparent=f"00-{'a' * 32}-{'b' * 16}-01",
    )
    validate(event)
    flat = entry_fields(event, b'{"n":1}', "test")
    fields = dict(zip(flat[::2], flat[1::2], strict=True))
    assert fields == {
        "specversion": "1.0",
        "id": str(event.event_id),
        "type": "room.created",
        "source": "test",
        "time": "2026-01-02T03:00:00.000000Z",
        "datacontenttype": "application/json",
        "schemaversion": "1",
        "zzolformat": "1",
        "subject": "room:방-1",
        "sequence": "00000000000000000012",
        "correlationid": "c",
        "causationid": "d",
        "traceparent": event.traceparent,
        "data": b'{"n":1}',
    }


def test_an_event_without_an_id_cannot_become_an_entry():
    with pytest.raises(InvalidEventError, match="event_id: missing"):
        entry_fields(GOOD, b"{}", "test")


@given(st.integers(0, 2**48 - 1), st.integers(0, 2**RANDOM_BITS - 1))
def test_uuid7_has_version_variant_and_time(ms, random):
    value = uuid7(ms, random)
    assert (value.version, value.variant) == (7, uuid.RFC_4122)
    assert value.int >> 80 == ms
    assert uuid7(ms, random) == value
