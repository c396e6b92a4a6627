"""The settings of 676a3a6."""

import pickle
import warnings

import pytest

from tests.support.cli import run_cli
from zzol_relay import ConfigurationError, Relay, Settings

pytestmark = pytest.mark.upgrades

RENAMED = [
    ("backoff_base", "retry_delay", 0.7),
    ("backoff_cap", "retry_delay_max", 70),
    ("blocked_delay", "predecessor_wait", 0.7),
    ("born_lease", "poller_delay", 7),
    ("consumer_depth", "consumer_channel_capacity", 7),
    ("guard_done", "guard_retention", 7),
    ("guard_lock", "guard_lease", 7),
    ("probe_base", "reconnect_delay", 0.7),
    ("probe_cap", "reconnect_delay_max", 7),
    ("tail_deaf_after", "subscription_timeout", 7),
    ("tail_ttl", "sequence_ttl", 700),
]


def ways(name, value, tmp_path):
    (tmp_path / "value").write_text(f"{value}\n")
    yield lambda: Settings(**{name: value})
    yield lambda: Settings.load({}, **{name: value})
    yield lambda: Settings.load({f"ZZOL_{name.upper()}": str(value)})
    yield lambda: Settings.load({f"ZZOL_{name.upper()}_FILE": str(tmp_path / "value")})


@pytest.mark.parametrize(("old", "today", "value"), RENAMED)
def test_a_renamed_setting_sets_todays(old, today, value, tmp_path):
    for make in ways(old, value, tmp_path):
        with pytest.warns(DeprecationWarning, match=f"(?i)Use (ZZOL_)?{today}\\.") as caught:
            settings = make()
        assert caught[0].filename == __file__
        assert settings == Settings(**{today: value}) != Settings()
    with pytest.warns(DeprecationWarning, match=f"Use {today}"):
        assert getattr(settings, old) == value


@pytest.mark.parametrize("old", ["dispatch_batch", "dispatch_queue", "settle_linger", "settle_queue", "shard_retry"])
def test_a_setting_without_a_meaning_is_ignored(old, tmp_path):
    for make in ways(old, 7, tmp_path):
        with pytest.warns(DeprecationWarning, match="no effect"):
            assert make() == Settings()
    with pytest.warns(DeprecationWarning, match="no effect"):
        assert getattr(Settings(), old) > 0


def test_todays_name_wins_and_arguments_win(sqlite_url):
    both = {"ZZOL_POLLER_DELAY": "3", "ZZOL_BORN_LEASE": "4"}
    with warnings.catch_warnings(action="ignore"):
        assert Settings.load(both).poller_delay == Settings.load(dict(reversed(both.items()))).poller_delay == 3
        assert Settings(poller_delay=3, born_lease=4).poller_delay == 3
        assert Settings.load(both, born_lease=5).poller_delay == 5
        relay = Relay(sqlite_url, born_lease=6)
        relay.stop()
        assert relay.settings.poller_delay == 6
        with pytest.raises(ConfigurationError, match="ZZOL_BORN_LEASE"):
            Settings.load({"ZZOL_BORN_LEASE": "-1"})
    assert pickle.loads(pickle.dumps(relay.settings)) == relay.settings
    with pytest.raises(TypeError, match="born_leese"):
        Settings(born_leese=3)


@pytest.mark.release
def test_an_operator_sees_the_warning_and_the_source(run_child):
    script = "import os, sys; os.dup2(1, 2); sys.argv[1:] = ['settings']; from zzol_relay.cli import main; main()"
    child = run_child(script, ZZOL_GUARD_LOCK="9", PYTHONWARNINGS="ignore")
    assert "Use ZZOL_GUARD_LEASE." in child.wait_for_line("a variable is deprecated")
    assert child.wait_for_line("guard_lease").split() == ["guard_lease", "9.0", "ZZOL_GUARD_LOCK"]


def test_the_table_of_settings_has_them_all():
    with pytest.warns(DeprecationWarning, match="--markdown"):
        answer = run_cli("settings", "--markdown")
    rows = {line.split("`")[1]: line for line in answer.out.splitlines() if line.startswith("| `")}
    assert tuple(rows) == Settings.__struct_fields__
    assert rows["batch_rows"].startswith("| `batch_rows` | `ZZOL_BATCH_ROWS` | `500` | integer, ≥ `1`, ≤ `5000` | Max")
