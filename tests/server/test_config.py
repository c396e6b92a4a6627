"""The server says what is wrong with its configuration, and does not start."""

import re
import signal

import pytest
import requests
import yaml
from sqlalchemy import make_url

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.ports import NOBODY
from tests.support.processes import ROOT
from tests.support.server import TOKEN_KEY, Server
from zzol_relay.base.config.settings_file import SERVER_KEYS, load_settings, read_file
from zzol_relay.server.config import Config, load_config

ROOM = "\n[streams.room]\n"
NO_DATABASE = f"mysql+pymysql://app:hunter2@{NOBODY}/game"


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("port = ", "is not TOML"),
        ("", "there is no stream"),
        ("prot = 1", "did you mean 'port'"),
        ("port = 70000" + ROOM, "port: must be at least 0 and at most 65535, not 70000"),
        ('streams = ["room"]', "write [streams.NAME]"),
        ('[streams."a b"]', "[streams.a b]: name"),
        (ROOM + 'subscribe = "all"', "use one of 'nobody', 'token', 'user', 'anyone'"),
        ('default_stream = "chat"' + ROOM, "default_stream: 'chat' is not one of the streams (room)"),
        (ROOM + 'without_subscription = ["rpc"]', "[streams.room]: without_subscription: 'rpc' is not known"),
        (ROOM + "shard = 2", "did you mean 'shards'"),
        (ROOM + 'durable = true\npublish = "user"', "set the stream's rule ephemeral to true"),
        (ROOM + 'per_user = ""', "per_user is empty"),
        (ROOM + 'durable = "always"', "[streams.room]: durable: 'always' is neither true nor false"),
        (ROOM + 'keep = "for ever"', "[streams.room]: keep: 'for ever' is not a duration"),
        (ROOM + "origins = []", "move 'origins' to the top"),
        (ROOM + "[limits]\nconections = 1", "did you mean 'connections'"),
        (ROOM + "[limits]\napi_body = 0", "api_body must be above 0"),
        ('origins = ["*"]' + ROOM, "scheme://host"),
        ('api_key_file = "nowhere"', "nowhere: No such file"),
        ('api_key_file = "x"\napi_key = "hunter2"', "remove one"),
        ('api_key = "hunter2"' + ROOM, "at least 20 characters"),
        ('token_key = "hunter2"' + ROOM, "32"),
        ('database_url = "jdbc:mysql://x/y?password=hunter2"' + ROOM, "write mysql://"),
        ('database_url = "mysql://app:p@hunter2@127.0.0.1/game"' + ROOM, "%40"),
        ('database_url = "mysql://app:hunter2@127.0.0.1/game?ssl=true&useSSL=false"' + ROOM, "remove one"),
        pytest.param(
            f'database_url = "{NO_DATABASE}"\ndashboard_password = "hunter2"' + ROOM, "fewer than 8", id="short"
        ),
        (ROOM, "ZZOL_DATABASE_URL_FILE. Also, there is no key"),
    ],
)
def test_mistakes_are_explained(tmp_path, text, said):
    (tmp_path / "relay.toml").write_text(text)
    answer = run_cli("serve", "--check", "--config", str(tmp_path / "relay.toml"))
    assert (answer.code, said in answer.err, "hunter2" in answer.err) == (2, True, False), answer.err


def test_dev_mode_stays_on_this_machine():
    assert "only listens on 127.0.0.1" in run_cli("serve", "--dev", "--host", "0.0.0.0").err


def test_options_override_variables_which_override_the_file(tmp_path):
    (tmp_path / "relay.toml").write_text('source = "file"\nkey_prefix = "file"\ntable_prefix = "file"')
    arguments = ("--config", str(tmp_path / "relay.toml"), "--table-prefix", "option", "settings", "--json")
    found = run_cli(*arguments, ZZOL_KEY_PREFIX="env", ZZOL_TABLE_PREFIX="env").json
    assert [found[name]["value"] for name in ("source", "key_prefix", "table_prefix")] == ["file", "env", "option"]
    assert found["source"]["source"] == "--config"


def test_the_configurations_in_the_documentation_are_valid(tmp_path):
    docs = ROOT / "docs"
    texts = [path.read_text() for path in docs.rglob("relay.toml")]
    texts.append(next(yaml.safe_load_all((docs / "deploy/kubernetes-serve.yml").read_text()))["data"]["relay.toml"])
    for page in ("reference/read-streams.md", "clients/centrifugo.md", "running/serve.md"):
        texts += re.findall(r"```toml\n(.*?)```", (docs / page).read_text(), re.S)
    (tmp_path / "secrets").mkdir()
    for name in ("database_url", "token_key", "api_key"):
        (tmp_path / "secrets" / name).write_text(f"{name}\n")
    for text in texts:
        (tmp_path / "relay.toml").write_text(text)
        file = read_file(tmp_path / "relay.toml")
        assert "room" in load_config(file, {}).streams
        settings = load_settings(file, {})
    assert settings.api_key == "api_key"


def test_kubernetes_sets_the_database_up_with_the_configuration_of_the_servers():
    _, job, servers, _ = yaml.safe_load_all((ROOT / "docs/deploy/kubernetes-serve.yml").read_text())
    job, servers = (each["spec"]["template"]["spec"] for each in (job, servers))
    assert job["volumes"] == servers["volumes"]
    for step in job["initContainers"] + job["containers"]:
        assert step["args"][0] == "--config=" + servers["containers"][0]["args"][-1]
        assert step["volumeMounts"] == servers["containers"][0]["volumeMounts"]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_database_must_fit(server_env, database_url, tmp_path):
    path = tmp_path / "relay.toml"

    def run(*arguments, **env):
        return run_cli("--config", str(path), *arguments, **(server_env | env))

    def refused(said, code=4, **env):
        checked = run("serve", "--check", **env)
        assert (checked.code, said in checked.out) == (1, True), checked
        started = run("serve", **env)
        assert (started.code, said in started.err) == (code, True), started

    path.write_text(ROOM + "shards = 2")
    refused("tables are missing")
    run("migrate")
    refused("not installed")
    run("sql-api", "install")
    assert run("serve", "--check").code == 0
    assert run("serve", "--check", ZZOL_REDIS_URL=f"redis://{NOBODY}").code == 1
    refused("Access denied", 3, ZZOL_DATABASE_URL=make_url(database_url).set(password="x").render_as_string(False))
    path.write_text(ROOM + "shards = 3")
    refused("shards=2, not 3")
    assert "sql-api install --change" in run("serve", "--migrate").err


@pytest.mark.release
def test_serve_starts_without_a_database_redis_or_an_api_key(tmp_path):
    (tmp_path / "relay.toml").write_text("probe_port = 0" + ROOM)
    env = {"ZZOL_DATABASE_URL": NO_DATABASE, "ZZOL_REDIS_URL": f"redis://{NOBODY}", "ZZOL_TOKEN_KEY": TOKEN_KEY}
    with Server("-c", str(tmp_path / "relay.toml"), **env) as server:
        assert (server.get("/live").status_code, server.get("/dashboard/").status_code) == (200, 404)
        assert server.post("publish", {}, key="").status_code == 401
        (port,) = re.findall(r"probes.* port=(\d+)", "\n".join(server.lines))
        assert "zzol_api_calls_total" in requests.get(f"http://127.0.0.1:{port}/metrics", timeout=30).text
        server.kill(signal.SIGTERM)
        assert server.wait(60) == 0


def test_the_file_may_have_each_name_that_the_server_reads():
    assert set(SERVER_KEYS) == set(Config.__struct_fields__)
