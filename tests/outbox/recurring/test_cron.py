"""The times of cron expressions, and the mistakes that a declaration refuses."""

import random
from datetime import UTC, datetime, timedelta

import pytest

from zzol_relay import ConfigurationError, EventError, Relay, Stream
from zzol_relay.base.config.settings_file import read_file
from zzol_relay.outbox.recurring.cron import Cron
from zzol_relay.server.config import load_config


def utc(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


@pytest.mark.parametrize(
    ("expression", "start", "expected"),
    [
        ("30 2 * * *", "2030-03-30 00:00", ["03-30 01:30", "03-31 01:00", "04-01 00:30"]),
        ("30 2 * * *", "2030-10-26 00:00", ["10-26 00:30", "10-27 00:30", "10-28 01:30"]),
        ("0 30 2 * * *", "2030-03-30 00:00", ["03-30 01:30", "03-31 01:00", "04-01 00:30"]),
        ("0 30 2 * * *", "2030-10-26 00:00", ["10-26 00:30", "10-27 00:30", "10-28 01:30"]),
        ("30 2 * * *", "2030-10-27 01:10", ["10-28 01:30"]),
        ("30 * * * *", "2030-10-27 00:00", ["10-27 00:30", "10-27 01:30", "10-27 02:30"]),
        ("30 * * * *", "2030-03-31 00:00", ["03-31 00:30", "03-31 01:30"]),
        ("0 12 * * 0", "2030-01-01 00:00", ["01-06 11:00"]),
    ],
)
def test_times_in_berlin_follow_standard_cron_when_clocks_change(expression, start, expected):
    cron = Cron(expression, "Europe/Berlin")
    moment = utc(start)
    for each in expected:
        moment = cron.next_after(moment)
        assert moment == utc(f"2030-{each}")


@pytest.mark.parametrize("expression", ["30 2 * * *", "*/20 * * * *", "0,30 1-3 * * *", "5,50 30 2 * * *"])
def test_the_latest_occurrence_is_the_one_that_stepping_forward_finds(expression):
    rng = random.Random(1)
    cron = Cron(expression, "Europe/Berlin")
    for _ in range(40):
        until = utc(rng.choice(["2030-03-31", "2030-10-27"])) + timedelta(seconds=rng.uniform(0, 10_000))
        after = until - timedelta(seconds=rng.uniform(0, 100_000))
        expected = None
        while (following := cron.next_after(expected or after)) <= until:
            expected = following
        assert cron.latest(after, until) == expected


def test_years_of_downtime_are_not_stepped_through():
    assert Cron("* * * * * *", "UTC").latest(utc("2020-01-01"), utc("2030-01-01")) == utc("2030-01-01")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cron": "0 25 * * *"}, "cron .* bad hour"),
        ({"cron": "61 0 4 * * *"}, "bad second"),
        ({"cron": "daily"}, "number of fields"),
        ({"cron": "0 0 */31 2 1#5"}, "no date matches"),
        ({"cron": 5}, "cron must be a string"),
        ({"cron": "0 4 * * *", "timezone": "Seoul"}, "timezone 'Seoul'"),
        ({"cron": "0 4 * * *", "timezone": "Asia"}, "timezone 'Asia'"),
        ({"cron": "0 4 * * *", "timezone": ""}, "timezone ''"),
    ],
)
def test_a_declaration_names_the_wrong_field(options, message, sqlite_url):
    with pytest.raises(ConfigurationError, match=message):
        Relay(sqlite_url, [Stream(name="room")]).recurring("room:A", "reset", **options)


@pytest.mark.parametrize("event", [("other:A", "reset"), ("room:A", "two words"), ("room:A", "reset", object())])
def test_a_declaration_refuses_an_invalid_event(event, sqlite_url):
    with pytest.raises(EventError):
        Relay(sqlite_url, [Stream(name="room")]).recurring(*event, cron="0 4 * * *")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[recurring]\nchannel = "room:A"', "must be a list"),
        ('[[recurring]]\nchannel = "room:A"\ntype = "t"', "cron is missing"),
        ('[[recurring]]\ntime_zone = "UTC"', "timezone"),
        ('[[recurring]]\nchannel = "room:A"\ntype = "t"\ncron = "* * * * *"\ndata = nan', "data"),
        ('[[recurring]]\nchannel = "other:A"\ntype = "t"\ncron = "* * * * *"', "other"),
        ('[[recurring]]\nchannel = "room:A"\ntype = "t"\ncron = "* * * * *"\n' * 2, "twice"),
    ],
)
def test_the_server_refuses_a_wrong_table(text, message, tmp_path):
    path = tmp_path / "relay.toml"
    path.write_text(text)
    with pytest.raises(ConfigurationError, match=message):
        load_config(read_file(path), {"room": {}})
