"""Numbers keep their digits, and ordinary data keeps its types."""

import dataclasses
import enum
import json
import tracemalloc
from decimal import Decimal

import msgspec
import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zzol_relay import Entry, InvalidEventError
from zzol_relay.base.events.data import JsonText, check_json, decode_client_data, encode_data, is_deeper_than
from zzol_relay.base.events.inbound_event import decode_event
from zzol_relay.operations.formatting import format_payload

pytestmark = pytest.mark.quick

FIELDS = {"id": b"0" * 32, "type": b"t", "time": b"2026-01-01T00:00:00Z"}


def consumed(text):
    return decode_event("room", "1-0", FIELDS | {"data": text.encode()}, 1).data


def subscribed(text):
    return Entry("1-0", [b"data", text.encode()]).json()


READERS = pytest.mark.parametrize("read", [consumed, subscribed])


@READERS
def test_a_long_integer_stays_what_it_is(read):
    assert repr(read('{"n": 100000000000000000001}')) == "{'n': 100000000000000000001}"


def test_a_consumer_finds_all_digits_of_a_long_decimal_in_the_raw_data():
    text = b"[1735171200.123456789, 1.10]"
    assert decode_event("room", "1-0", FIELDS | {"data": text}, 1).raw_data == text


@READERS
@pytest.mark.parametrize(
    "text",
    ["81.90000000000001", "1.000000000000000056e-01", "4.9E-324", "1735171200.123456789", "-1E-400"],
)
def test_a_decimal_of_any_length_is_a_float_that_other_libraries_take(read, text):
    number = read(text)
    assert msgspec.convert(number, float) == orjson.loads(orjson.dumps(number)) == float(text)


@settings(derandomize=True, deadline=None, database=None)
@given(st.floats(allow_nan=False, allow_infinity=False), st.decimals(-(10**12), 10**12, places=2))
def test_floats_and_short_decimals_are_plain_floats_however_they_are_written(number, price):
    texts = [repr(number), f"{number:.16E}", f"{price}", f"{price}{'0' * 20}", "0e-999"]
    for read in (consumed, subscribed):
        assert [(type(each), each) for each in read(f"[{', '.join(texts)}]")] == [
            (float, float(each)) for each in texts
        ]
    assert Decimal(str(consumed(str(price)))) == price


def test_long_integers_are_written_wherever_they_stand():
    class Size(enum.Enum):
        HUGE = 2**70

    @dataclasses.dataclass
    class Box:
        inside: object
        _private: int = 0

    data = {"a": [(Box(-(2**70)), Size.HUGE, True)], "b": None}
    assert json.loads(encode_data(data, 1000)) == {"a": [[{"inside": -(2**70)}, 2**70, True]], "b": None}
    endless = [2**70]
    endless.append(endless)
    for wrong in (endless, [2**70, float("nan")], [2**70, object()], [2**70, "\ud800"], 10**309):
        with pytest.raises(InvalidEventError):
            encode_data(wrong, 1000)


def test_a_fragment_must_be_json():
    assert encode_data(orjson.Fragment(b"1.10"), 100) == b"1.10"
    assert encode_data(orjson.Fragment(b"1e400"), 100) == b"1e400"
    with pytest.raises(InvalidEventError):
        encode_data(orjson.Fragment(b"{"), 100)


def test_what_other_programs_wrote_is_read_or_fails_with_the_documented_error():
    assert subscribed('[Infinity, "\\ud83d"]') == [float("inf"), "\ud83d"]
    for text in ("[" * 100_000, "{", "9" * 5000):
        with pytest.raises(ValueError):
            subscribed(text)
        with pytest.raises(InvalidEventError):
            consumed(text)


def test_operators_see_numbers_and_keys_as_they_are_and_text_without_escapes():
    text = b'{"n":100000000000000000001,"n":1.10,"s":"\\ubc29\\/\\n\\\\u0041"}'
    assert format_payload(text) == '{\n  "n": 100000000000000000001,\n  "n": 1.10,\n  "s": "방/\\n\\\\u0041"\n}'
    assert format_payload(b'"\xff') == '"\ufffd'
    assert format_payload(b"[" * 300 + b"]" * 300).count("[") == 300


def hidden(levels):
    """So many levels, of which the decoded value has one."""
    return b'{"a":' + b"[" * (levels - 1) + b"]" * (levels - 1) + b',"\\u0061":1}'


@pytest.mark.parametrize(
    ("check", "limit"),
    [
        (check_json, 254),
        (decode_client_data, 254),
        (JsonText, 512),
        (lambda text: encode_data(orjson.Fragment(text), 10_000), 512),
    ],
)
def test_a_key_that_comes_twice_hides_no_levels(check, limit):
    check(hidden(limit))
    for levels in (limit + 1, 700):
        with pytest.raises(InvalidEventError, match=f"more than {limit} levels"):
            check(hidden(levels))


TRICKY = st.text('[]{}"\\\x01a', max_size=4)


@pytest.mark.extended
@settings(max_examples=60)
@given(st.recursive(TRICKY, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TRICKY, inner, max_size=3)))
def test_brackets_in_strings_are_no_levels(value):
    def depth(part):
        if isinstance(part, str):
            return 0
        return 1 + max(map(depth, part.values() if isinstance(part, dict) else part), default=0)

    for data in (value, [[[[[value]]]]]):
        assert is_deeper_than(orjson.dumps(data), depth(data)) is False
        assert is_deeper_than(orjson.dumps([data]), depth(data)) is True


@pytest.mark.parametrize("data", [{"gold": 1}, {1: 2}])
def test_short_data_takes_little_memory(data):
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        held = [encode_data(data, 1000) for _ in range(1000)]
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert after - before < 500 * len(held)
