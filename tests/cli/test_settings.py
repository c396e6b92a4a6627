"""``zzol-relay settings``, and the page docs/settings.md."""

from tests.support.cli import run_cli
from tests.support.settings_page import PATH, markdown
from zzol_relay import Settings


def test_docs_settings_md_is_up_to_date():
    assert PATH.read_text(encoding="utf-8") == markdown(), "run: python -m tests.support.settings_page"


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
