"""A program that uses a removed name fails with a message that says what to write instead."""

import pytest

from tests.support.cli import run_cli
from zzol_relay import ConfigurationError, Relay, Settings, Stream
from zzol_relay import django as adapter
from zzol_relay.embedded import sqlite_url


@pytest.fixture
def relay(tmp_path):
    return Relay(sqlite_url(tmp_path), [Stream("payouts", groups=True)])


@pytest.mark.parametrize("stream", ["unpaid", None])
def test_dead_letter_stream(relay, stream):
    for consumer in (relay.consumer, adapter.consumer):
        with pytest.raises(ConfigurationError, match=r"dead_letter_stream was removed; .*on_give_up="):
            consumer("pay", stream="payouts", dead_letter_stream=stream)


def test_record_at_commit(relay):
    with pytest.raises(AttributeError, match=r"record_at_commit was removed; call record\(\)"):
        relay.record_at_commit(None, "payouts:1", "sold")
    with pytest.raises(AttributeError, match=r"record_at_commit was removed; call record\(\)"):
        adapter.record_at_commit("payouts:1", "sold")
    assert not hasattr(adapter, "record_at_commit")


def test_other_unknown_names_get_the_usual_errors(relay):
    with pytest.raises(TypeError, match="unexpected keyword argument 'typs'"):
        relay.consumer("pay", stream="payouts", typs=["sold"])
    with pytest.raises(AttributeError, match="'Relay' object has no attribute 'recrod'"):
        relay.recrod()
    assert not hasattr(adapter, "recrod")


@pytest.mark.parametrize(
    ("variable", "advice"), [("ZZOL_BORN_LEASE", "rename it to ZZOL_POLLER_DELAY"), ("ZZOL_OLD_METRICS", "delete it")]
)
def test_a_variable(variable, advice):
    with pytest.raises(ConfigurationError, match=f"{variable} was removed; {advice}"):
        Settings.load({variable: "1"})


def test_a_setting():
    with pytest.raises(ConfigurationError, match="backoff_cap was removed; rename it to retry_delay_max"):
        Settings.load({}, backoff_cap=1)


@pytest.mark.parametrize(
    ("command", "advice"), [("loadtest --subscribers", "write --players"), ("settings --all", "leave it out")]
)
def test_an_option(command, advice):
    result = run_cli(*command.split())
    assert result.code == 2
    assert f"{command} was removed; {advice}" in result.err
