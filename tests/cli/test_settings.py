"""``zzol-relay settings``, and the page docs/reference/settings.md."""

import socket

import pytest

from docs.generators.settings_page import PATH, markdown
from tests.support.cli import run_cli
from tests.support.waiting import wait_until
from zzol_relay import Relay, Settings, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.base.effective_settings.sql import SettingsStore


def test_docs_settings_md_is_up_to_date():
    assert PATH.read_text(encoding="utf-8") == markdown(), "run: python -m docs.generators.settings_page"


def test_current_values_and_their_sources_are_shown(tmp_path):
    secret = tmp_path / "url"
    secret.write_text("mysql+pymysql://u:s3cret@db/game\n")
    env = {
        "ZZOL_DATABASE_URL_FILE": str(secret),
        "ZZOL_REDIS_URL": "redis://:s3cret@r:6379/0",
        "ZZOL_DASHBOARD_PASSWORD": "s3cret-too",
        "ZZOL_DASHBOARD_TOKEN": "s3cret-and-even-longer",
        "ZZOL_POLL_INTERVAL": "2",
        "ZZOL_KEY_PREFIX": "of-env",
    }
    answer = run_cli("--key-prefix", "of-option", "settings", "--json", **env)
    assert answer.code == 0
    shown = {name: (each["value"], each["source"]) for name, each in answer.json.items()}
    assert set(shown) == set(Settings.__struct_fields__)
    assert shown["database_url"] == ("mysql+pymysql://u:***@db/game", f"ZZOL_DATABASE_URL_FILE: {secret}")
    assert shown["redis_url"] == ("redis://:***@r:6379/0", "ZZOL_REDIS_URL")
    assert shown["poll_interval"] == (2.0, "ZZOL_POLL_INTERVAL")
    assert shown["key_prefix"] == ("of-option", "option")
    assert shown["mode"] == ("hybrid", "default")
    piped = run_cli("settings", **env)
    assert piped.rows[0] == ["setting", "value", "source"]
    assert ["poll_interval", "2.0", "ZZOL_POLL_INTERVAL"] in piped.rows
    assert "s3cret" not in answer.out + piped.out


def shown_rows(*arguments, **env):
    answer = run_cli(*arguments, "settings", **env)
    assert answer.code == 0
    return {name: (value, source) for name, value, source in answer.rows}


def test_what_holds_in_the_deployment_is_added(cli_env, monkeypatch):
    monkeypatch.setattr("zzol_relay.cli.deployment_settings.TIMEOUT_SECONDS", 60)
    assert run_cli("migrate", **cli_env).code == 0
    streams = [Stream(name="room", shards=2, groups=True, durable=True, keep="2d")]
    settings = Settings.load(cli_env, retention="30d")
    with Relay(settings.database_url, streams, settings=settings) as relay:
        store = SettingsStore(process_of(relay).database, settings)
        stored = {"on_dead_letter": "block", "streams.room.retention": 3600.0, "streams.room.per_user": "hands"}
        assert store.store(store.read(), stored)
        wait_until(lambda: store.read().effective_settings.running)
        running = f"process {store.read().effective_settings.running[0].process}"
        rows = shown_rows(**cli_env)
        plain = run_cli("settings", "--json", **cli_env).json
    assert rows["retention"] == ("86400.0", "default")
    assert {name.removeprefix("deployment."): rows[name] for name in rows if name.startswith("deployment.")} == {
        "retention": ("2592000.0", running),
        "inbox_retention": ("604800.0", "default"),
        "checkpoint_retention": ("7776000.0", "default"),
        "audit_retention": ("7776000.0", "default"),
        "on_dead_letter": ("block", "stored"),
        "streams.room.shards": ("2", "stored"),
        "streams.room.retention": ("3600.0", "stored"),
        "streams.room.groups": ("True", running),
        "streams.room.durable": ("True", "stored"),
        "streams.room.keep": ("172800.0", "stored"),
        "streams.room.per_user": ("hands", "stored"),
    }
    holds = {"value": "block", "source": "stored"}
    assert plain["on_dead_letter"] == {"value": "skip", "source": "default", "deployment": holds}
    assert plain.keys() == rows.keys() - {"setting"}


@pytest.mark.parametrize("case", ["no database URL", "does not exist", "zzol-relay migrate", "does not answer"])
def test_the_settings_command_needs_no_database(case, tmp_path, monkeypatch):
    file = tmp_path / "relay.db"
    url = "" if case == "no database URL" else f"sqlite:///{file}"
    if case == "zzol-relay migrate":
        file.touch()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        is_silent = case == "does not answer"
        monkeypatch.setattr("zzol_relay.cli.deployment_settings.TIMEOUT_SECONDS", 0.05 if is_silent else 60)
        if is_silent:
            url = f"mysql://u:s3cret@127.0.0.1:{silent.getsockname()[1]}/game"
        answer = run_cli("settings", ZZOL_DATABASE_URL=url)
    assert (answer.code, len(answer.rows)) == (0, 1 + len(Settings.__struct_fields__))
    assert case in answer.err
    assert "s3cret" not in answer.err
    assert file.exists() == (case == "zzol-relay migrate")


def test_the_rules_and_limits_of_the_server_are_shown_as_they_were_read(tmp_path):
    path = tmp_path / "relay.toml"
    hook = '[webhooks.mail]\nstream = "room"\nurl = "http://127.0.0.1/s3cret"\n'
    path.write_text(f'[streams.room]\nkeep = "6m"\nsubscribe = "USER"\n{hook}[limits]\nconnections = "20,000"\n')
    rows = shown_rows("--config", str(path), ZZOL_PORT="81")
    assert rows["serve.streams.room.keep"] == ("360.0", "--config")
    assert rows["serve.streams.room.subscribe"] == ("user", "--config")
    assert rows["serve.streams.room.publish"] == ("nobody", "default")
    assert rows["serve.streams.room.groups"] == ("True", "--config")
    assert rows["serve.limits.connections"] == ("20000", "--config")
    assert rows["serve.port"] == ("81", "ZZOL_PORT")
    assert "s3cret" not in str(rows)

    path.write_text('[limits]\nconnections = "many"\n')
    answer = run_cli("--config", str(path), "settings")
    assert (answer.code, "not a whole number" in answer.err) == (0, True)


def test_the_file_of_init_leaves_the_retention_to_the_deployment(tmp_path):
    assert run_cli("init", str(tmp_path)).code == 0
    assert shown_rows("--config", str(tmp_path / "relay.toml"))["serve.streams.room.retention"] == ("600.0", "default")
