"""A consumer runs with a misspelled choice, so the log must name it."""

import pytest

from zzol_relay import Relay, Stream
from zzol_relay.embedded import sqlite_url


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
def test_only_an_unknown_choice_is_logged(option, right, wrong, tmp_path, caplog):
    relay = Relay(sqlite_url(tmp_path), [Stream(name="room", groups=True)])
    relay.consumer("right", stream="room", **{option: right})(lambda session, event: None)
    relay.consumer("wrong", stream="room", **{option: wrong})(lambda session, event: None)

    (warning,) = (record for record in caplog.records if "unknown value" in record.getMessage())
    assert (warning.consumer, warning.option, warning.written) == ("wrong", option, repr(wrong))
    assert repr(right) in warning.write
