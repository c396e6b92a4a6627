"""``${NAME}`` in the file takes a variable, and no placeholder becomes a secret."""

import jwt
import pytest

from tests.support.cli import run_cli
from tests.support.ports import NOBODY
from zzol_relay import ConfigurationError, Settings
from zzol_relay.base.config.settings_file import load_settings, read_file
from zzol_relay.consumers.webhooks.requests import Webhook
from zzol_relay.dashboard.auth import Access
from zzol_relay.hub import Backend, Tokens
from zzol_relay.server.config import api_keys, load_config, tokens_of

KEY = "k" * 64
NAME = "CENTRIFUGO_TOKEN_HMAC_SECRET_KEY"
ROOM = "\n[streams.room]\n"
SECRETS = [
    "token_key", "second_token_key", "api_key", "second_api_key", "dashboard_password", "dashboard_readonly_password",
    "dashboard_token", "backend_secret",
]  # fmt: skip


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setenv("ZZOL_REDIS_URL", f"redis://{NOBODY}")
    monkeypatch.setenv("ZZOL_DATABASE_URL", f"sqlite:///{tmp_path}/relay.db")
    return tmp_path / "relay.toml"


def check(path, text, **env):
    path.write_text(text)
    return run_cli("serve", "--check", "--config", str(path), **env)


def test_tokens_are_signed_with_the_variable_and_not_with_its_name(path, monkeypatch):
    monkeypatch.setenv(NAME, KEY)
    path.write_text(f'token_key = "${{{NAME}}}"')
    token = tokens_of(load_settings(read_file(path), {})).issue("ann")
    assert jwt.decode(token, KEY, ["HS256"])["sub"] == "ann"


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("a-${ONE}-${ONE}", "a-1-1"),
        ("${ONE:-2}", "1"),
        ("${MISSING:-http://a:2}", "http://a:2"),
        ("${EMPTY:-2}", "2"),
        ("a${MISSING:-}", "a"),
        ("${ODD}", '"\\1 ${ONE} $$\n'),
        ("$${ONE}", "${ONE}"),
        ("pa$ONE$$word${", "pa$ONE$$word${"),
    ],
)
def test_placeholders_expand_in_each_supported_syntax(path, monkeypatch, written, value):
    for name, text in {"ONE": "1", "EMPTY": "", "ODD": '"\\1 ${ONE} $$\n'}.items():
        monkeypatch.setenv(name, text)
    path.write_text(f"# ${{MISSING}}\nsource = '{written}'")
    assert read_file(path) == {"source": value}


def test_tables_lists_and_paths_take_variables_but_named_files_do_not(path, monkeypatch):
    for name, text in {"PORT": "81", "SITE": "a.example", "KEYS": str(path.parent), "KEEP": "1h"}.items():
        monkeypatch.setenv(name, text)
    (path.parent / "key").write_text("a${PORT}")
    path.write_text(
        'port = "${PORT}"\norigins = ["https://${SITE}"]\napi_key_file = "${KEYS}/key"' + ROOM + 'retention = "${KEEP}"'
    )
    file = read_file(path)
    config = load_config(file, {})
    assert (config.port, config.origins, config.streams["room"].retention) == (81, ("https://a.example",), 3600)
    assert file["api_key"] == "a${PORT}"


@pytest.mark.parametrize(
    "text",
    [
        *(f'{name} = "hunter2-${{{NAME}}}"{ROOM}' for name in (*SECRETS, "token_audience", "api_key_file")),
        f'origins = ["https://${{{NAME}}}"]{ROOM}',
        f'{ROOM}[webhooks.shop]\nstream = "room"\nurl = "http://{NOBODY}/?key=${{{NAME}}}"',
    ],
    ids=lambda text: text.split()[0],
)
@pytest.mark.parametrize(("env", "state"), [({}, "is not set"), ({NAME: ""}, "is empty")], ids=["unset", "empty"])
def test_a_missing_variable_is_refused_by_name(path, text, env, state):
    answer = check(path, text, **env)
    assert (answer.code, f"the variable {NAME} {state}" in answer.err, "hunter2" in answer.err) == (2, True, False)


def test_a_value_that_is_not_used_needs_no_variable(path):
    """The job that migrates has the file of the servers, but not their keys."""
    path.write_text('api_key = "${MISSING}"\nredis_url = "${MISSING}"\ntoken_audience = "${MISSING}"')
    assert run_cli("--config", str(path), "migrate").code == 0
    assert "MISSING is not set" in run_cli("--config", str(path), "settings").err
    assert run_cli("--config", str(path), "settings", ZZOL_API_KEY=KEY, ZZOL_TOKEN_AUDIENCE="game").code == 0


@pytest.mark.parametrize("name", SECRETS)
def test_a_variable_that_holds_a_placeholder_is_refused(path, name):
    """``docker run --env-file`` replaces nothing."""
    env = {"ZZOL_TOKEN_KEY": KEY, "ZZOL_BACKEND_SECRET": KEY, f"ZZOL_{name.upper()}": f"${{{NAME}}}"}
    answer = check(path, f'{ROOM}[backend]\nrpc = "http://{NOBODY}/"', **env)
    assert (answer.code, f"{name} is a placeholder" in answer.err) == (2, True), answer


@pytest.mark.parametrize(
    "form",
    [
        "${X}", '"${X}"\n', "$X", "$(X)", "$(cat /run/secrets/X)", "%X%", "{{ .Values.X }}", "${{ secrets.X }}",
        "${env:X}", "${X:?missing}", "<%= ENV['X'] %>", "%env(X)%", "{env.X}", "{$X}", "#{X}", "#{X}#", "__X__", "<X>",
        "@X@", "env:X", "env(X)", "$env:X", "os.environ/X", "op://vault/X/key", "vault:secret/data/a#X",
        "ref+vault://X", "ENC[AES256_GCM,data:X]", "arn:aws:secretsmanager:eu-west-1:1:secret:X",
        "@Microsoft.KeyVault(SecretName=X)", "{{resolve:ssm:X}}",
    ],
)  # fmt: skip
def test_placeholders_of_other_tools_are_no_keys(form):
    secret = form.replace("X", NAME)
    for use in (
        lambda: Tokens({"current": secret}),
        lambda: Backend(secret=secret, rpc=f"http://{NOBODY}/"),
        lambda: Webhook.checked("shop", f"http://{NOBODY}/", secret, 5),
    ):
        with pytest.raises(ConfigurationError, match="is a placeholder") as caught:
            use()
        assert NAME not in str(caught.value)


@pytest.mark.parametrize("key", ["$a&d3*0k#skh)!5o)$))zz9&%hr@-akid", "%9f{k2}<x>$(&-0aslkdj1029%"])
def test_a_random_key_with_punctuation_is_accepted(key):
    assert api_keys(Settings(api_key=key)) == [key]


@pytest.mark.parametrize(
    "password",
    [
        "%DASHBOARD_PASSWORD%", "%ADMINPASSWORD2%", "%AdminKey%", "%DB_PASS%", "@ADMIN_SECRET@", "@APIKEY@",
        "<your token here>", "<admin-pwd>", "${WINTER2026}", "__WINTER2026__", "%Winter2026%", "$adminPassword",
        "production-${KEY}-of-the-game", "production-{{ key }}-of-the-game",
    ],
)  # fmt: skip
def test_a_password_that_looks_like_a_placeholder_is_refused(password):
    with pytest.raises(ConfigurationError, match="dashboard_password is a placeholder"):
        Access(password=password)


@pytest.mark.parametrize("name", ["token_audience", "token_issuer"])
def test_an_empty_variable_that_disables_a_token_check_is_refused(name, monkeypatch):
    assert getattr(load_settings({name: "game"}, {}), name) == "game"
    monkeypatch.setenv(f"ZZOL_{name.upper()}", "")
    load_settings({}, {})
    with pytest.raises(ConfigurationError, match=f"ZZOL_{name.upper()} is empty"):
        load_settings({name: "game"}, {})
