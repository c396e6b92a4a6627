"""A setting in a table of the file: every command refuses it."""

import dataclasses

import pytest

from tests.support.cli import run_cli
from zzol_relay.base.config.settings_file import read_file
from zzol_relay.hub import Backend
from zzol_relay.server.config import ServedStream, ServerLimits
from zzol_relay.server.webhooks import ServedWebhook


@pytest.fixture
def file(tmp_path):
    assert run_cli("init", str(tmp_path)).code == 0
    return tmp_path / "relay.toml"


@pytest.mark.parametrize(
    ("table", "name"),
    [
        ("", "audit_retention"),
        ("", "redis_url_file"),
        ("", "on_dead_letter"),
        ("[webhooks.mail]", "retention"),
        ("[webhooks]", "on_dead_letter"),
        ("[backend]", "port"),
        ("[limits]", "api_key"),
    ],
)
def test_a_command_refuses_it(file, table, name):
    file.write_text(f'{file.read_text()}{table}\n{name} = "s3cret"\n')
    after = run_cli("--config", str(file), "settings")
    assert after.code == 2
    assert f"{table or '[streams.room]'}: move {name!r} to the top" in after.err
    assert "s3cret" not in after.err


def test_serve_refuses_it(file):
    file.write_text(f'{file.read_text()}audit_retention = "365d"\n')
    answer = run_cli("--config", str(file), "serve", "--check")
    assert answer.code == 2
    assert answer.err.count("move 'audit_retention'") == 1


def test_a_setting_that_the_stream_has_too_is_explained(file):
    file.write_text(f'{file.read_text()}retention = "10m"\nretention = "7d"\n')
    assert "belongs above the first [table]" in run_cli("--config", str(file), "settings").err


def test_no_name_that_belongs_in_a_table_is_refused(file):
    tables = {
        "streams.schema": ServedStream.__struct_fields__,
        "webhooks.source": ServedWebhook.__struct_fields__,
        "backend": [field.name for field in dataclasses.fields(Backend)],
        "limits": [field.name for field in dataclasses.fields(ServerLimits)],
    }
    file.write_text("".join(f"[{table}]\n" + "".join(f"{name} = 1\n" for name in tables[table]) for table in tables))
    assert read_file(file).keys() == {"streams", "webhooks", "backend", "limits"}
