"""The times of cron expressions, and the mistakes that a declaration refuses."""

import random
from datetime import UTC, datetime, timedelta
from itertools import accumulate
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from zzol_relay import ConfigurationError, EventError, Relay, Stream
from zzol_relay.base.config.settings_file import read_file
from zzol_relay.outbox.recurring.cron import Cron
from zzol_relay.outbox.recurring.schedule import new_schedule, read_schedules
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
        ("30 0-23 * * *", "2030-10-27 00:00", ["10-27 00:30", "10-27 01:30", "10-27 02:30"]),
        ("0 */2 * * *", "2030-10-26 23:00", ["10-27 00:00", "10-27 03:00"]),
        ("*/30 2 * * *", "2030-03-31 00:00", ["03-31 01:00", "04-01 00:00"]),
        ("@Daily", "2030-01-01 00:00", ["01-01 23:00", "01-02 23:00"]),
        ("0 12 * * sat-sun", "2030-01-01 00:00", ["01-05 11:00", "01-06 11:00", "01-12 11:00"]),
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


@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Pacific/Chatham", "2027-04-03"),
        ("Pacific/Chatham", "2027-09-25"),
        ("Australia/Lord_Howe", "2027-04-03"),
        ("Australia/Lord_Howe", "2027-10-02"),
        ("America/Santiago", "2027-04-03"),
        ("America/Santiago", "2027-09-04"),
    ],
)
@pytest.mark.parametrize("expression", ["45 */3 * * *", "*/50 3 * * *", "*/20 2,23 * * *", "0 0 * * *", "*/25 * * * *"])
def test_odd_clock_changes_give_the_times_that_watching_the_clock_gives(zone, day, expression):
    wanted = CronSim(expression, utc(day))
    minutes = [utc(day) + timedelta(minutes=number) for number in range(2 * 24 * 60)]
    shown = [minute.astimezone(ZoneInfo(zone)).replace(tzinfo=None) for minute in minutes]
    expected = []
    for minute, local, highest in zip(minutes[1:], shown[1:], accumulate(shown, max), strict=False):
        reached = [highest + timedelta(minutes=n + 1) for n in range((local - highest) // timedelta(minutes=1))]
        candidates = [local] if len(wanted.hours) == 24 else reached
        if any(each.hour in wanted.hours and each.minute in wanted.minutes for each in candidates):
            expected.append(minute)
    cron = Cron(expression, zone)
    assert [cron.next_after(each) for each in [minutes[0], *expected[:-1]]] == expected


@pytest.mark.parametrize("expression", ["*/60 */24 */31 * *", "*/7 */5 * * */7", "0 6 */1 * 1#1", "0 0 1-31 * 0-6"])
def test_other_steps_and_one_restricted_day_field_are_accepted_as_written(expression):
    assert new_schedule("room:A", "reset", cron=expression).cron.expression == expression


def test_years_of_downtime_are_not_stepped_through():
    assert Cron("* * * * * *", "UTC").latest(utc("2020-01-01"), utc("2030-01-01")) == utc("2030-01-01")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cron": "0 25 * * *"}, "cron .* bad hour"),
        ({"cron": "61 0 4 * * *"}, "bad second"),
        ({"cron": "daily"}, "number of fields"),
        ({"cron": "*/90 * * * *"}, "step above 60 in the minute"),
        ({"cron": "0 0 1,0-23/48 * * *"}, "step above 24 in the hour"),
        ({"cron": "0 6 1-7 * 1"}, "1#1"),
        ({"cron": "0 6 */2 * 1"}, "1#1"),
        ({"cron": "0 6 1-31 * 1"}, "1#1"),
        ({"cron": "@reboot"}, "nicknames are"),
        ({"cron": "0 5 * * * America/Chicago"}, "timezone option"),
        ({"cron": "CRON_TZ=UTC 0 5 * * *"}, "timezone option"),
        ({"cron": "0 5 * * * ./reset.sh"}, "Leave out the command"),
        ({"cron": "0 5 * * * /usr/bin/reset"}, "Leave out the command"),
        ({"cron": "0 0 5 ? * MON"}, "instead of [?]"),
        ({"cron": "0 22-2 * * *"}, "must run forward"),
        ({"cron": ""}, "number of fields"),
        ({"cron": "9" * 5000 + " * * * *"}, "is invalid"),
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


@pytest.mark.parametrize("cron", ["0 4 * * *", "0 * * * MON", "0 * 1 * *", "0 * * 12 *"])
def test_a_project_with_a_local_zone_must_name_the_zone_of_a_schedule_that_depends_on_it(cron):
    table = {"channel": "room:A", "type": "reset", "cron": cron}
    with pytest.raises(ConfigurationError, match='"timezone": "UTC" to keep'):
        read_schedules("recurring", [table], ["room"], "Asia/Seoul")
    for change, zone in [({"timezone": "UTC"}, "Asia/Seoul"), ({"cron": "5 * * * *"}, "Asia/Seoul"), ({}, "Etc/UTC")]:
        assert read_schedules("recurring", [table | change], ["room"], zone)[0].cron.timezone == "UTC"
