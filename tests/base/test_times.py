"""Every duration and moment in the API is converted by the same two functions."""

import math
from datetime import UTC, datetime, timedelta, timezone

import pytest

from zzol_relay import ConfigurationError
from zzol_relay.base.config.parsing.times import to_seconds, to_timestamp


@pytest.mark.parametrize("value", [7200, 7200.0, "7200", "2h", "1h 60min", timedelta(hours=2)])
def test_every_form_of_a_duration_gives_seconds(value):
    assert to_seconds("wait", value) == 7200


@pytest.mark.parametrize("value", ["soon", "", None, True, math.nan, math.inf, "inf", -1, timedelta(seconds=-1)])
def test_an_invalid_duration_is_refused_by_name(value):
    with pytest.raises(ConfigurationError, match=r"^wait: "):
        to_seconds("wait", value)


def test_infinite_and_negative_durations_are_accepted_on_request():
    assert to_seconds("wait", math.inf, unlimited=True) == math.inf
    assert to_seconds("wait", timedelta(seconds=-1), negative=True) == -1
    with pytest.raises(ConfigurationError, match="must be finite"):
        to_seconds("wait", -math.inf, unlimited=True, negative=True)


def test_every_form_of_a_moment_gives_a_unix_time():
    moment = datetime(2030, 1, 1, tzinfo=UTC)
    forms = [1893456000, moment, moment.astimezone(timezone(timedelta(hours=9)))]
    assert {to_timestamp("until", form) for form in forms} == {1893456000}


@pytest.mark.parametrize("value", [datetime(2030, 1, 1), timedelta(hours=2), "2h", True, math.nan, math.inf])
def test_an_invalid_moment_is_refused_by_name(value):
    with pytest.raises(ConfigurationError, match=r"^until: "):
        to_timestamp("until", value)
