"""Values as people type them are read, or refused with the right spelling."""

import contextlib
import random
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.cli import run_cli
from zzol_relay import ConfigurationError, Settings, Stream
from zzol_relay.base.config.settings import server_variables
from zzol_relay.base.config.settings_file import load_settings, read_file
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.redis.connections.async_client import Connector
from zzol_relay.base.reporting.masking import mask_value
from zzol_relay.dashboard import Access
from zzol_relay.operations.formatting import parse_time
from zzol_relay.server.config import api_keys, load_config, tokens_of

pytestmark = pytest.mark.quick

KEY = "0123456789abcdef0123456789abcdef"
PASTED = ["\ufeff{}", "{}\r", "{}\n", "{}\r\n", '"{}"', "'{}'", '\ufeff"{}"\r\n', " {} "]


def from_file(tmp_path, text, encoding="utf-8"):
    (tmp_path / "relay.toml").write_bytes(text.encode(encoding))
    return read_file(tmp_path / "relay.toml")


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("retention", "10m", 600),
        ("retention", "1h30m", 5400),
        ("retention", "2 weeks", 1_209_600),
        ("poll_interval", "500ms", 0.5),
        ("poll_interval", "'0.25'\r", 0.25),
        ("wake", "BINLOG", "binlog"),
        ("wake", "false", "off"),
        ("tracing", "yes", True),
        ("tracing", "Off", False),
        ("batch_bytes", "4MiB", 4_194_304),
        ("batch_bytes", "1.5 MB", 1_500_000),
        ("max_payload_bytes", "256Ki", 262_144),
        ("direct_queue", "10,000", 10_000),
        ("cleanup_timezone", "asia/seoul\r", "Asia/Seoul"),
        ("redis_url", '"redis://a/1"\r', "redis://a/1"),
    ],
)
def test_a_value_means_the_same_everywhere(name, text, value, tmp_path):
    (tmp_path / "value").write_text(f"\ufeff{text}\r\n")
    variable = f"ZZOL_{name.upper()}"
    quoted = text.replace('"', '\\"').replace("\r", "\\r")
    found = [
        Settings(**{name: text}),
        Settings.load({}, **{name: text}),
        Settings.load({variable: text}),
        Settings.load({f"{variable}_FILE": str(tmp_path / "value")}),
        load_settings(from_file(tmp_path, f'{name} = "{quoted}"'), {}),
    ]
    assert [getattr(each, name) for each in found] == [value] * 5


def test_streams_times_of_day_and_timedelta():
    assert Stream(name="a", retention="10m", shards="4", groups="yes") == Stream(name="a", shards=4, groups=True)
    found = Settings.load({"ZZOL_CLEANUP_AT": "4:30", "ZZOL_KEY_PREFIX": '"game"'}, retention=timedelta(hours=1))
    assert (found.cleanup_at, found.key_prefix, found.retention) == ("04:30", "game", 3600)


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("poll_interval", "0,5", "not a duration; write 90s"),
        ("poll_interval", "nan", "not a duration"),
        ("poll_interval", "", "an empty value is not a duration"),
        ("poll_interval", "0ms", "must be above 0"),
        ("batch_bytes", "4 cups", "not a size; write 4096"),
        ("batch_rows", "1.5", "not a whole number"),
        ("batch_rows", "6000", "at least 1 and at most 5000"),
        ("tracing", "maybe", "write true or false"),
        ("wake", "cdc", "use one of 'probe', 'binlog', 'off'"),
        ("table_prefix", "Game-", "small letters, digits and _"),
    ],
)
def test_a_refusal_names_the_variable_and_the_spelling(name, text, said):
    with pytest.raises(ConfigurationError, match=f"ZZOL_{name.upper()}.*{said}"):
        Settings.load({f"ZZOL_{name.upper()}": text})


@pytest.mark.extended
@settings(max_examples=300, derandomize=True, deadline=None)
@given(
    st.sampled_from(Settings.__struct_fields__),
    st.text("0123456789.,-+e_ mshkib:\"'²٣\0") | st.floats() | st.integers() | st.none() | st.lists(st.booleans()),
)
def test_no_value_ends_in_another_error(name, value):
    try:
        found = getattr(Settings.load({}, **{name: value}), name)
    except ConfigurationError as error:
        assert "Expected `" not in str(error)  # noqa: PT017
    else:
        assert name == "schema" or type(found) is type(getattr(Settings(), name))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_file_as_people_write_it(tmp_path, encoding):
    text = """port = "8080"\r\npresence = "yes"\r\norigins = "https://a.example"\r\ncleanup_at = 03:15:00\r
    [streams.room]\r\nsubscribe = "User"\r\nretention = "1h"\r
    [limits]\r\napi_body = "2MiB"\r\nping_interval = "500ms"\r\nconnections = "20,000"\r\n"""
    file = from_file(tmp_path, text, encoding)
    config = load_config(file, {})
    assert (config.port, config.presence, config.origins) == (8080, True, ("https://a.example",))
    assert (config.streams["room"].subscribe, config.streams["room"].retention) == ("user", 3600)
    assert (config.limits.api_body, config.limits.ping_interval, config.limits.connections) == (2 << 20, 0.5, 20_000)
    assert load_settings(file, {}).cleanup_at == "03:15"


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("[limits]\nxyzzy = 1", "the known names are api_body, .*, subscriptions"),
        ("[limits]\nconnections = '5k'", "connections: '5k' is not a whole number"),
        ("[limits]\nmessages_per_second = '5s'", "is not a number"),
        ("shards =\u00a02", "no-break space"),
        ("retention = 10m", "line 2.*put text in straight quotes"),
    ],
)
def test_mistakes_in_the_file(tmp_path, text, said):
    with pytest.raises(ConfigurationError, match=said):
        load_config(from_file(tmp_path, f"[streams.room]\n{text}"), {})


def test_variables_of_the_server_override_the_file(tmp_path, monkeypatch, sqlite_url):
    seen = []
    monkeypatch.setattr("zzol_relay.cli.serve_checks.report", lambda settings, config: seen.append(config))
    (tmp_path / "relay.toml").write_text("port = 1\n[streams.room]")
    env = {"ZZOL_PORT": "9000", "ZZOL_PRESENCE": "on", "ZZOL_ORIGINS": "https://a.example, https://b.example"}
    assert Settings.load(env) == Settings()
    for more in ((), ("--port", "2")):
        arguments = ("--log-level", "ERROR", "serve", "--check", "-c", str(tmp_path / "relay.toml"), *more)
        assert run_cli(*arguments, ZZOL_DATABASE_URL=sqlite_url, ZZOL_TOKEN_KEY=KEY, **env).code == 0
    assert [config.port for config in seen] == [9000, 2]
    assert (seen[0].presence, seen[0].origins) == (True, ("https://a.example", "https://b.example"))


@pytest.mark.parametrize(
    "text",
    ["2026-12-25 08:15:00 UTC", "2026-12-25 08:15 gmt", "2026-12-25 17:15:00 +0900", "2026-12-25t08:15z", "1798186500"],
)
def test_parse_time_accepts_common_formats(text):
    assert parse_time(text) == datetime(2026, 12, 25, 8, 15, tzinfo=UTC)


def test_a_date_without_dashes_is_no_number_of_seconds():
    assert parse_time("20261225") == datetime(2026, 12, 25, tzinfo=UTC)


@pytest.mark.parametrize("text", ["2026-12-25 08:15 CST", "999999999d", "01/02/2026", "2026-12-25+09:00"])
def test_times_that_are_ambiguous_or_out_of_range(text):
    with pytest.raises(ConfigurationError, match="write '2026-01-31 08:15 UTC'"):
        parse_time(text)


@pytest.mark.parametrize("pasted", PASTED, ids=ascii)
def test_a_key_with_stray_characters_is_refused_without_its_value(pasted):
    key = pasted.format(KEY)
    for name, use in {
        "second_api_key": lambda: api_keys(Settings(second_api_key=key)),
        "dashboard_password": lambda: Access(password=key),
        "token_key": lambda: tokens_of(Settings(token_key=key), dev=True),
    }.items():
        with pytest.raises(ConfigurationError, match=f"{name} has quotes, spaces") as raised:
            use()
        assert KEY not in str(raised.value)


@pytest.mark.parametrize("saved", ["{}\n", "{}\r\n", "\ufeff{}\r\n"], ids=ascii)
def test_a_secret_file_may_have_a_byte_order_mark_and_a_line_end(tmp_path, saved):
    (tmp_path / "key").write_bytes(saved.format(KEY).encode())
    assert api_keys(Settings.load({"ZZOL_API_KEY_FILE": str(tmp_path / "key")})) == [KEY]
    assert api_keys(load_settings(from_file(tmp_path, 'api_key_file = "key"'), {})) == [KEY]


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_a_file_must_be_utf_8(tmp_path, encoding):
    with pytest.raises(ConfigurationError, match="save it as UTF-8"):
        from_file(tmp_path, 'source = "café"', encoding)
    with pytest.raises(ConfigurationError, match=r"ZZOL_API_KEY_FILE.*save it as UTF-8"):
        Settings.load({"ZZOL_API_KEY_FILE": str(tmp_path / "relay.toml")})


@pytest.mark.parametrize("text", ['{"api_key": "hunter2"}', "api_key: hunter2", "export ZZOL_API_KEY=hunter2"])
def test_another_tools_file_is_refused_without_its_values(tmp_path, text):
    with pytest.raises(ConfigurationError, match="--config takes TOML") as raised:
        from_file(tmp_path, text)
    assert "hunter2" not in str(raised.value)


def test_two_variables_must_not_disagree_about_a_setting(tmp_path):
    (tmp_path / "key").write_text(KEY)
    environ = {"ZZOL_API_KEY_FILE": str(tmp_path / "key"), "ZZOL_API_KEY": KEY}
    assert Settings.load(environ).api_key == KEY
    with pytest.raises(ConfigurationError, match=r"ZZOL_API_KEY_FILE.*is also set by ZZOL_API_KEY;"):
        Settings.load(environ | {"ZZOL_API_KEY": ""})


@pytest.mark.parametrize("name", ["token_key", "token_jwks_url", "dashboard_password", "origins", "host"])
def test_an_empty_variable_does_not_override_the_file(monkeypatch, name):
    before = load_settings({}, {})
    monkeypatch.setenv(f"ZZOL_{name.upper()}", "")
    assert load_settings({}, {}) == before
    with pytest.raises(ConfigurationError, match=f"ZZOL_{name.upper()} is empty"):
        load_settings({name: "given"}, {})


def test_an_empty_host_variable_does_not_open_the_server_to_the_network():
    with pytest.raises(ConfigurationError, match="ZZOL_HOST is empty"):
        server_variables({"ZZOL_HOST": ""})


def test_a_name_under_which_data_may_be_stored_stays_as_written(tmp_path, monkeypatch):
    (tmp_path / "source").write_text("\ufeffshop\n")
    monkeypatch.setenv("ZZOL_SOURCE_FILE", str(tmp_path / "source"))
    monkeypatch.setenv("ZZOL_TABLE_PREFIX", "")
    found = load_settings({"table_prefix": "shop_"}, {})
    assert (found.source, found.table_prefix) == ("\ufeffshop", "")


def test_a_name_that_may_be_in_use_keeps_its_line_end_with_a_warning(caplog):
    assert Settings.load({"ZZOL_KEY_PREFIX": "game\n"}).key_prefix == "game\n"
    assert "setting=key_prefix" in caplog.text


@pytest.mark.parametrize(
    "url",
    [
        "mysql://u:it's hunter2@h/db",
        "u:hunter2@tcp(h)/db",
        "h:6380,password=hunter2",
        "mysql://h?ssl-key-password=hunter2",
    ],
)
def test_passwords_of_other_forms_are_masked(url):
    assert "hunter2" not in mask_value(url)


PIECES = [
    *":/@?&=#%,[] \r\0é²", "127.0.0.1", "::1", "0", "99999999999", "-1", "%De", "ssl", "db", "port", "true", "inf",
    "connect_timeout", "ssl_ca", "ssl_cipher", "charset", "ssl_include_verify_flags", "socket_timeout", "host",
]  # fmt: skip


@pytest.mark.extended
def test_no_url_ends_in_another_error():
    """Neither of the two connects."""
    chance, accepted = random.Random(1), 0
    for _ in range(600):
        rest = chance.choice(["", "127.0.0.1/0?", "u:p@127.0.0.1"]) + "".join(
            chance.choices(PIECES, k=chance.randrange(6))
        )
        with contextlib.suppress(ConfigurationError):
            Database(f"mysql://{rest}", Settings())
            accepted += 1
        with contextlib.suppress(ConfigurationError):
            Connector(f"{chance.choice(['redis', 'rediss', 'unix', 'sentinel', 'cluster'])}://{rest}", timeout=1)
            accepted += 1
    assert 100 < accepted < 1100


@pytest.mark.parametrize(
    ("name", "written", "stored"),
    [
        ("groups", 1, True),
        ("groups", 0, False),
        ("durable", 1, True),
        ("shards", 4.0, 4),
        ("retention", Decimal(60), 60.0),
        ("retention", 60, 60),
    ],
)
def test_a_stream_converts_a_value_that_is_equal_but_of_the_wrong_type(name, written, stored):
    assert repr(getattr(Stream(name="room", **{name: written}), name)) == repr(stored)
