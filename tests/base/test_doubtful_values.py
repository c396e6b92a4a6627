"""A value that could mean two things is refused, and the error shows how to write each of them."""

import copy
import pickle
import re
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from zzol_relay import ConfigurationError, Settings, Stream
from zzol_relay.base.config.parsing.values import parse_time
from zzol_relay.base.config.settings_file import load_settings, read_file
from zzol_relay.hub import Limits, Tokens
from zzol_relay.operations.formatting import parse_duration
from zzol_relay.server.config import load_config


@pytest.mark.parametrize(
    ("name", "written", "advice"),
    [
        ("audit_retention", "6M", "6m for minutes, or 180d for months"),
        ("audit_retention", "1.30h", "1h30m for hours and minutes, or 78m"),
        ("audit_retention", "86.400", "86400 if the dot separates thousands, or 86.4"),
        ("poll_interval", "1.125 ms", "1125 ms if the dot separates thousands, or 1.1250 ms"),
        ("direct_queue", "20.000", "20000 if the dot separates thousands, or 20"),
        ("batch_bytes", "20.000", "20000 if the dot separates thousands, or 20"),
        ("batch_bytes", "1M", "1MiB for steps of 1024, or 1MB for steps of 1000"),
    ],
)
def test_an_ambiguous_argument_or_variable_is_refused(name, written, advice):
    with pytest.raises(ConfigurationError, match=f"{name}.*{re.escape(advice)}$"):
        Settings(**{name: written})
    with pytest.raises(ConfigurationError, match=f"ZZOL_{name.upper()}.*{re.escape(advice)}$"):
        Settings.load({f"ZZOL_{name.upper()}": written})


def test_spellings_with_one_meaning_are_accepted():
    durations = {"6m": 360, "6 MIN": 360, "1H30M": 5400, "0.250": 0.25, "1.25h": 4500, "1.000e3": 1000, 1.125: 1.125}
    assert {written: Settings.load({}, poll_interval=written).poll_interval for written in durations} == durations
    sizes = {"1MB": 10**6, "1MiB": 2**20, "1Mi": 2**20, "1.5 MB": 1_500_000, "20,000": 20_000}
    assert {written: Settings.load({}, batch_bytes=written).batch_bytes for written in sizes} == sizes
    assert Settings.load({}, cleanup_share="1.000", api_key="20.000", source="6M").source == "6M"


@pytest.mark.parametrize(
    "use",
    [
        lambda: Stream("room", keep="6M"),
        lambda: Limits(connections="20.000"),
        lambda: Tokens({"a": "k" * 32}).issue("ann", lifetime="6M"),
        lambda: parse_duration("6M"),
        lambda: parse_time("6M ago", datetime.now(UTC)),
    ],
)
def test_the_api_and_the_commands_refuse_them_too(use):
    with pytest.raises(ConfigurationError, match="is ambiguous"):
        use()


def load(tmp_path, text):
    (tmp_path / "relay.toml").write_text(text)
    file = read_file(tmp_path / "relay.toml")
    return load_settings(file, {}), load_config(file, {"room": {}})


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("claim_lease = 30.000", "'30.000' is ambiguous"),
        ("[streams.a]\nkeep = 3.600", "'3.600' is ambiguous"),
        ("[limits]\nconnections = 20.000", "'20.000' is ambiguous"),
        ("[limits]\nmessages_per_second = 1.000", "'1.000' is ambiguous"),
        ("inbox_retention = 1.5", "1.5 needs a unit"),
        ("[streams.a]\nkeep = 30", "30 needs a unit"),
        ("[streams.a]\nretention = 7", "7 needs a unit"),
    ],
)
def test_a_number_in_the_file_counts_as_it_is_written(tmp_path, text, said):
    with pytest.raises(ConfigurationError, match=said):
        load(tmp_path, text)


def test_a_short_retention_with_a_unit_is_accepted_in_the_file(tmp_path):
    settings, config = load(tmp_path, 'guard_retention = "7s"\n[streams.a]\nretention = "7s"\nkeep = "30m"')
    assert (settings.guard_retention, config.streams["a"].retention, config.streams["a"].keep) == (7, 7, 1800)


@pytest.mark.parametrize(
    ("name", "number"),
    [
        ("inbox_retention", 7),
        ("audit_retention", 90),
        ("audit_retention", 3650),
        ("checkpoint_retention", 365),
        ("retention", 730),
        ("guard_retention", 10),
    ],
)
def test_a_short_retention_without_a_unit_is_refused(name, number):
    for make in (
        lambda: Settings(**{name: number}),
        lambda: Settings(**{name: str(number)}),
        lambda: Settings.load({}, **{name: number}),
        lambda: Settings.load({}, **{name: float(number)}),
        lambda: Settings.load({f"ZZOL_{name.upper()}": f"{number}\n"}),
    ):
        with pytest.raises(ConfigurationError, match=f"write '{number}d' for days, or '{number}s' for seconds"):
            make()


@pytest.mark.parametrize("name", ["retention", "keep"])
def test_a_streams_short_retention_needs_a_unit_too(name):
    with pytest.raises(ConfigurationError, match=f"{name}: 14 needs a unit"):
        Stream("room", **{name: 14})


def test_a_clear_retention_is_accepted_and_so_is_its_copy():
    made = [Stream(name="a", retention=600, keep=0), Stream(name="a", retention=0), Settings.load({}, claim_lease=7)]
    for written in ("7s", "7d", timedelta(seconds=7), 3600, "604800", 100_000):
        made.append(Settings(inbox_retention=written))
        made.append(Settings.load({}, audit_retention=written))
        made.append(Stream(name="a", retention=written, keep=written))
    for each in made:
        assert msgspec.structs.replace(pickle.loads(pickle.dumps(copy.deepcopy(each)))) == each
