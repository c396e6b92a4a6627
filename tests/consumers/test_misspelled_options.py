"""A mistake in a consumer's declaration is refused, because the consumer would silently do something else."""

import enum

import pytest

from zzol_relay import ConfigurationError, Relay, Stream
from zzol_relay.embedded import sqlite_url


class Plain(enum.Enum):
    PAID = "order.paid"


class Text(enum.StrEnum):
    PAID = "order.paid"


@pytest.fixture
def declare(tmp_path):
    relay = Relay(sqlite_url(tmp_path), [Stream(name="room", groups=True)])
    return lambda **options: relay.consumer("billing", stream="room", **options)(lambda session, event: None)


@pytest.mark.parametrize(
    ("option", "right", "wrong"),
    [
        ("unknown", "leave", "keep"),
        ("on_gap", "wait", True),
        ("on_dead_letter", "block", "Block"),
        ("on_replay", "decline", ["decline"]),
        ("start", "end", "latest"),
    ],
)
def test_an_unknown_choice_is_refused(option, right, wrong, declare):
    with pytest.raises(ConfigurationError, match=f"consumer 'billing': {option}=.* write .*'{right}'"):
        declare(**{option: wrong})
    declare(**{option: right})


@pytest.mark.parametrize(
    ("options", "cure"),
    [
        ({"types": [Plain.PAID]}, r"\.value"),
        ({"types": ["order.paid", "order.*"]}, "no patterns"),
        ({"types": ["a, b"]}, "its own string"),
        ({"types": [b"order.paid"]}, "as a string"),
        ({"types": ["order.paid "]}, "is not a name"),
        ({"types": []}, "leave it out"),
        ({"versions": {Plain.PAID: 1}}, r"\.value"),
    ],
    ids=str,
)
def test_a_type_that_no_event_can_have_is_refused(options, cure, declare):
    with pytest.raises(ConfigurationError, match=cure):
        declare(**options)
    declare(types=[Text.PAID, "b"], versions={"b": 2})
