"""Settings: their sources, what is refused, and that secrets do not show."""

import abc

import msgspec
import pytest

from zzol_relay.base.config.settings import Settings, Stream, value_sources
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.reporting.masking import mask_url

pytestmark = pytest.mark.quick


def test_environment_overrides_defaults_and_arguments_override_both():
    environ = {"ZZOL_BATCH_ROWS": "50", "ZZOL_POLL_INTERVAL": "0.25", "ZZOL_MODE": "polling", "PATH": "/bin"}
    settings = Settings.load(environ, batch_rows=7)
    assert (settings.batch_rows, settings.poll_interval, settings.mode) == (7, 0.25, "polling")


@pytest.mark.parametrize(
    ("environ", "arguments", "message"),
    [
        ({"ZZOL_DATABSE_URL": "x"}, {}, "'ZZOL_DATABSE_URL' is not a setting; did you mean 'database_url'"),
        ({"ZZOL_BATCH_ROW_FILE": "x"}, {}, "did you mean 'batch_rows'"),
        ({"ZZOL_REDIS_URL_FILE": "missing"}, {}, "ZZOL_REDIS_URL_FILE: cannot read .*missing"),
        # Kubernetes did not set this one.
        ({"ZZOL_REDIS_PORT": "6379"}, {}, "'ZZOL_REDIS_PORT' is not a setting"),
        ({}, {"poll_intervall": 1}, "'poll_intervall' is not a setting; did you mean 'poll_interval'"),
        ({}, {"xyzzy": 1}, "'xyzzy' is not a setting$"),
    ],
)
def test_unknown_names_and_missing_files_are_refused(environ, arguments, message):
    with pytest.raises(ConfigurationError, match=message):
        Settings.load(environ, **arguments)


def kubernetes(service: str) -> dict[str, str]:
    """The variables that Kubernetes sets in every pod for a service with one named port."""
    name = service.upper().replace("-", "_")
    return {
        f"{name}_SERVICE_HOST": "10.0.0.1",
        f"{name}_SERVICE_PORT": "80",
        f"{name}_SERVICE_PORT_HTTP": "80",
        f"{name}_PORT": "tcp://10.0.0.1:80",
        f"{name}_PORT_80_TCP": "tcp://10.0.0.1:80",
        f"{name}_PORT_80_TCP_PROTO": "tcp",
        f"{name}_PORT_80_TCP_PORT": "80",
        f"{name}_PORT_80_TCP_ADDR": "10.0.0.1",
    }


@pytest.mark.parametrize("service", ["zzol", "zzol-relay", "zzol-dashboard", "zzol-redis-url", "zzol-database"])
def test_variables_that_kubernetes_sets_for_a_service_are_ignored(service):
    environ = kubernetes(service) | {"ZZOL_MODE": "polling"}
    assert Settings.load(environ) == Settings(mode="polling")
    assert set(value_sources(environ).values()) == {"default", "ZZOL_MODE"}


@pytest.mark.parametrize(
    "arguments",
    [
        {"batch_rows": 0},
        {"batch_rows": 5001},
        {"poll_interval": 0},
        {"poll_interval": "soon"},
        {"max_attempts": -1},
        {"mode": "cdc"},
        {"on_dead_letter": "ignore"},
        {"cleanup_at": "24:00"},
        {"cleanup_timezone": "Mars/Olympus"},
        {"table_prefix": "Zzol_"},
        {"table_prefix": "a`; DROP"},
        {"schema": "a`b"},
        {"key_prefix": "a{b}"},
        {"key_prefix": ""},
        {"dedup_window": 32.0},
        {"sequence_ttl": 60.0},
        {"retention": "60s"},
        {"commit_wait": 2.0},
    ],
    ids=str,
)
def test_values_out_of_range_are_refused(arguments):
    with pytest.raises(ConfigurationError):
        Settings.load({}, **arguments)


@pytest.mark.parametrize(
    "arguments",
    [
        {"table_prefix": ""},
        {"schema": "game-1"},
        {"commit_wait": 0},
        {"cleanup_timezone": "Asia/Seoul"},
        {"dedup_window": 3600, "sequence_ttl": 3600, "retention": 3600},
    ],
    ids=str,
)
def test_values_at_the_limit_are_accepted(arguments):
    settings = Settings.load({}, **arguments)
    assert {name: getattr(settings, name) for name in arguments} == arguments


@pytest.mark.parametrize("retention", [float("inf"), "inf"])
def test_an_infinite_stream_retention_keeps_events_forever(retention):
    stream = Stream(name="room", retention=retention)
    assert (stream.trim_ms, stream.retention) == (0, 0)


def test_settings_cannot_be_changed():
    with pytest.raises(AttributeError):
        Settings.load({}).mode = "polling"  # type: ignore[misc]


def test_repr_shows_no_password():
    settings = Settings.load({}, database_url="mysql://u:s3cret@db/x", redis_url="redis://:s3cret@r")
    assert "s3cret" not in repr(settings)
    assert "mysql://u:***@db/x" in repr(settings)


def test_rich_tracebacks_show_no_secret():
    settings = Settings.load({}, redis_url="redis://:s3cret@r", token_key="s3cret" * 6)
    shown = dict(settings.__rich_repr__())
    assert (shown["redis_url"], shown["token_key"], shown["mode"]) == ("redis://:***@r", "***", "hybrid")


@pytest.mark.parametrize(
    ("url", "masked"),
    [
        ("redis://127.0.0.1:6379/0", "redis://127.0.0.1:6379/0"),
        ("redis://:pw@host:6379/0", "redis://:***@host:6379/0"),
        ("mysql+pymysql://user:pw@host/db?charset=utf8mb4", "mysql+pymysql://user:***@host/db?charset=utf8mb4"),
        ("mysql://user:p#w/d?@host/db", "mysql://user:***@host/db"),
        ("mysql://user:p@w@host/db", "mysql://user:***@host/db"),
        ("sentinel://u:pw@h1:1,h2:2/service/0", "sentinel://u:***@h1:1,h2:2/service/0"),
        ("redis://host/0?password=pw&db=1", "redis://host/0?password=***&db=1"),
        ("cannot reach mysql://u:pw@h/db, sorry", "cannot reach mysql://u:***@h/db, sorry"),
        ("sqlite:////var/lib/x.db", "sqlite:////var/lib/x.db"),
        ("", ""),
    ],
)
def test_passwords_are_masked_even_if_the_url_cannot_be_parsed(url, masked):
    assert mask_url(url) == masked


@pytest.mark.parametrize(
    "fields",
    [{"name": ""}, {"name": "a b"}, {"name": "room", "shards": 0}, {"name": "room", "shards": 1025}, {"name": "{r}"}],
    ids=str,
)
def test_a_stream_is_checked_when_it_is_made(fields):
    with pytest.raises(ConfigurationError, match="stream"):
        Stream(**fields)


def test_a_line_end_is_not_part_of_a_stream_name():
    assert Stream(name="room\n").name == "room"


def test_a_stream_subclass_can_be_defined_at_run_time():
    owned = msgspec.defstruct("Owned", [("owner", str, "games")], bases=(Stream,))
    assert owned(name="room").owner == "games"


def test_a_stream_subclass_can_have_its_own_metaclass():
    class AbstractStructMeta(msgspec.StructMeta, abc.ABCMeta):
        pass

    class Abstract(Stream, metaclass=AbstractStructMeta):
        pass

    assert Abstract(name="room").name == "room"
