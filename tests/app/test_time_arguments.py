"""The public API takes every form of a duration or a moment."""

import math
import time
from datetime import UTC, datetime, timedelta
from typing import get_args, get_type_hints

import pytest
from sqlalchemy.orm import Session

from zzol_relay import ConfigurationError, DeadLetterFilter, Event, InvalidEventError, Settings, Stream
from zzol_relay.base.errors import RequestTimeoutError
from zzol_relay.hub import Backend, Grant, Limits, Tokens
from zzol_relay.projections import Timer

KEYS = {"a": "k" * 32}
NEW_YEAR = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("two_hours", [7200, "2h", timedelta(hours=2)])
def test_durations(two_hours):
    tokens = Tokens(KEYS, leeway=two_hours)
    assert tokens.check(tokens.issue("ann", lifetime=two_hours)).expires == pytest.approx(time.time() + 7200, abs=60)
    assert tokens.check(tokens.issue("ann", lifetime=-3600)).user == "ann"
    assert DeadLetterFilter(older_than=two_hours, newer_than=two_hours).given() == {
        "older_than": 7200,
        "newer_than": 7200,
    }


def test_the_hubs_time_fields_declare_what_they_accept():
    durations = [name for name, kind in get_type_hints(Limits).items() if timedelta in get_args(kind)]
    limits = Limits(**dict.fromkeys(durations, timedelta(seconds=2)))
    assert {getattr(limits, name) for name in durations} == {2.0}
    assert all(name.endswith("per_second") for name, kind in get_type_hints(Limits).items() if kind is float)
    assert timedelta in get_args(get_type_hints(Backend)["timeout"])
    assert Backend(secret="s" * 20, rpc="http://127.0.0.1/rpc", timeout=timedelta(seconds=2)).timeout == 2.0
    assert datetime in get_args(get_type_hints(Grant)["expires"])


def test_moments():
    assert Grant("ann", expires=NEW_YEAR).expires == 1893456000
    assert Timer(NEW_YEAR, "ended") == Timer(1893456000_000, "ended")
    with pytest.raises(ConfigurationError, match="no time zone"):
        Timer(NEW_YEAR.replace(tzinfo=None), "ended")


@pytest.mark.parametrize(
    "make",
    [
        lambda: Settings(retry_delay=math.inf),
        lambda: Settings.load({"ZZOL_CLAIM_LEASE": "inf"}),
        lambda: Limits(ping_interval=math.inf),
        lambda: Tokens(KEYS).issue("ann", lifetime=math.inf),
        lambda: DeadLetterFilter(older_than=math.inf),
    ],
)
def test_a_duration_that_is_added_to_a_time_must_be_finite(make):
    with pytest.raises(ConfigurationError, match="must be finite"):
        make()


def test_a_consumers_retry_delay_must_be_finite(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, streams=[Stream("room", groups=True)], start=False)
    with pytest.raises(ConfigurationError, match="retry_delay: must be finite"):
        relay.consumer("mail", stream="room", retry_delay=math.inf)(lambda session, event: None)


def test_a_scheduled_events_delay_needs_a_unit(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, start=False)
    with Session(sqlite_engine) as session:
        event = relay.record(session, "room:A", "ended", at="2h")
        assert event.occurred_at.timestamp() == pytest.approx(time.time() + 7200, abs=60)
        for wrong in (30, "30", "soon", "inf"):
            with pytest.raises(InvalidEventError, match="at"):
                relay.record(session, "room:A", "ended", at=wrong)


async def test_a_requests_timeout_may_be_text(sqlite_engine, make_relay):
    async with make_relay(sqlite_engine, start=False) as relay:
        with pytest.raises(RequestTimeoutError) as raised:
            await relay.request(Event("room:A", "asked"), timeout="50ms")
    assert raised.value.timeout == 0.05


def test_only_a_streams_name_is_positional():
    assert Stream("room", shards=2) == Stream(name="room", shards=2)
    with pytest.raises(TypeError):
        Stream("room", 2)
