"""The setting, the databases of DATABASES, and the commands migrate, check and flush."""

import io
import re
import sys
import types

import pytest
from django.apps import apps
from django.core import checks
from django.core.management import call_command
from django.core.management.base import SystemCheckError
from django.core.signals import request_started
from django.db import connection, connections, transaction
from django.test.utils import _TestState, override_settings
from sqlalchemy import inspect, text
from sqlalchemy.exc import OperationalError

from loadtest.harness.django_setup import database_entry
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.neighbours import list_production
from tests.support.outbox import column, execute
from tests.support.pages import Page
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, RecordingError, Settings, Stream
from zzol_relay.base.database.migrate import pending_revisions
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.django import get_relay, record
from zzol_relay.django.config import LAYER_BACKEND, configs, forget_configs
from zzol_relay.django.databases import engine_of
from zzol_relay.django.relays import validate
from zzol_relay.embedded import DatabaseServer
from zzol_relay.operations.upgrade import upgrade
from zzol_relay.testing import run_relay_once, stream_entries

FILE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "never-opened.sqlite3"}


def manage(*arguments):
    output = io.StringIO()
    call_command(*arguments, stdout=output, stderr=output)
    return output.getvalue()


def migrate(*arguments):
    """With the smallest application that has migrations."""
    return manage("migrate", "sessions", *arguments)


def setting_of(program):
    names = {}
    exec(Page("reference/django-reference.md").programs[program], names)
    return names["ZZOL_RELAY"]


@pytest.mark.parametrize(
    "streams", [{"room": {"shards": 4}}, {"room": {"SHARDS": "4"}}, [Stream(name="room", shards=4)]]
)
def test_spellings_of_the_setting(streams, configure):
    configure({"default": FILE}, {"STREAMS": streams, "Retry_Delay": "2s", "observers": ["builtins.id"]})
    assert (get_relay().streams["room"].shards, get_relay().settings.retry_delay) == (4, 2.0)
    assert get_relay() is get_relay("default")


@pytest.mark.parametrize(
    ("database", "outboxes", "says"),
    [
        (FILE, [{"stream": ["room"]}], "'stream' is unknown.*streams"),
        (FILE, [{"streams": "room"}], "must be a list"),
        (FILE, [{"streams": {"room": 4}}], "write the streams as"),
        (FILE, [{"streams": {"room": {"shard": 4}}}], "'shard' is unknown.*shards"),
        (FILE, [{"poll_interval": "soon"}], "poll_interval"),
        (FILE, [{"redis_url": "http://localhost"}], "redis_url"),
        (FILE, [{"database": "absent"}], "aliases in DATABASES: default, other"),
        (FILE, [{"database_url": "mysql://"}], "comes from DATABASES"),
        (FILE, [{"observers": ["no.such"]}], "cannot import"),
        (FILE, [{"observers": ["asyncio.sleep"]}], "observer.*async"),
        (FILE, [{"redis_url": "redis://localhost?nothing=1"}], "nothing"),
        (FILE, [{}, {}], "two outboxes"),
        (FILE, [{}, {"database": "other"}], 'another "key_prefix"'),
        (FILE | {"NAME": ":memory:"}, [{}], "needs a file"),
        ({"ENGINE": "django.db.backends.dummy"}, [{}], "needs django.db.backends.mysql"),
    ],
)
@pytest.mark.parametrize("is_server", [True, False], ids=["server", "command"])
def test_a_wrong_setting_is_reported_by_every_command(database, outboxes, says, is_server, configure, monkeypatch):
    monkeypatch.setattr("zzol_relay.django.checks.expects_relay", lambda: is_server)
    configure({"default": dict(database), "other": dict(FILE)}, *outboxes)
    (message,) = checks.run_checks(tags=["zzol_relay"])
    assert message.is_serious()
    assert re.search(says, message.msg)


def checks_made_by(function):
    """Return the names of the functions that ``function`` calls, and that can raise ``ConfigurationError``."""
    called = set()
    sys.setprofile(lambda frame, *details: called.add(frame.f_code))
    try:
        function()
    finally:
        sys.setprofile(None)
    return {code.co_qualname for code in called if "ConfigurationError" in code.co_names} - {"<module>"}


def test_a_command_makes_every_check_that_creating_a_relay_makes(configure):
    configure({"default": dict(FILE)}, {"observers": ["builtins.id"]})
    forget_configs()
    of_command = checks_made_by(lambda: validate(configs()["default"]))
    # These three check only arguments that the setting can't affect.
    assert checks_made_by(get_relay) - of_command == {"alias_of", "Relay.__init__", "_check_engine"}


def test_every_command_reports_what_is_missing_outside_the_setting(configure, monkeypatch):
    monkeypatch.setattr("zzol_relay.django.checks.expects_relay", lambda: False)
    configure({"default": dict(FILE)}, {"streams": ["room"], "tracing": True})
    with override_settings(CHANNEL_LAYERS={"default": {"BACKEND": LAYER_BACKEND, "CONFIG": {"stream": "sockets"}}}):
        (message,) = checks.run_checks(tags=["zzol_relay"])
    assert "add the stream 'sockets'" in message.msg
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    (message,) = checks.run_checks(tags=["zzol_relay"])
    assert "otel" in message.msg


@pytest.mark.extended
def test_migrate_applies_the_missing_revisions_without_redis(configure, default_database, engine):
    configure({"default": default_database}, {"redis_url": "unix:///nonexistent/redis.sock"})
    upgrade(engine, Settings(), "0001")
    with pytest.raises(SystemCheckError, match=r"(?s)zzol_relay\.redis.*zzol_relay\.schema.*manage\.py migrate"):
        manage("check")
    assert "Applied the revisions 0002" in migrate("--no-color")
    assert pending_revisions(engine, Settings()) == ()
    assert "No revisions to apply" in migrate()
    assert checks.run_checks(databases=["default"], tags=["zzol_relay"]) == []
    assert "No changes detected" in manage("makemigrations", "zzol_relay", "--check", "--dry-run")


@pytest.mark.extended
@ON_ONE_DATABASE
def test_check_passes_and_names_what_holds_events_up(configure, default_database):
    configure({"default": default_database}, {"autostart": False})
    migrate()
    assert "waiting_events" not in manage("check")
    get_relay().pauses.pause("stream", "room", reason="a test", force=True)
    with transaction.atomic():
        record("room:A", "t")
    assert "zzol_relay.waiting_events" in manage("check")


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_caution_is_shown_and_fails_no_level(configure, default_database, redis_client):
    configure({"default": default_database}, {"autostart": False, "worker": False})
    migrate()
    redis_client.config_set("save", "3600 1")
    strictest = ("check", "--tag=zzol_relay", "--fail-level=DEBUG")
    assert "no issues" in manage(*strictest)
    get_relay().beat()
    assert re.search(r"(?s)zzol_relay\.workers.*manage\.py zzol_worker", manage(*strictest))


@pytest.mark.extended
@ON_ONE_DATABASE
def test_processes_that_disagree_in_a_rollout_are_only_a_note(configure, default_database, engine, make_relay):
    configure({"default": default_database}, {"autostart": False})
    migrate()
    for name, attempts in (("old", 3), ("new", 5)):
        make_relay(engine, name=name, max_attempts=attempts).beat()
    notes = manage("check", "--tag=zzol_relay").partition("DEBUGS:")[2]
    assert "(zzol_relay.settings) settings: Processes disagree about max_attempts" in notes


def test_check_for_deployment_passes_without_servers_and_advice_names_what_django_has(configure, redis_server):
    redis_server.kill()
    configure({"default": database_entry(f"mysql+pymysql://nobody@127.0.0.1:{redis_server.port}/shop")})
    said = manage("check", "--deploy", "--tag=zzol_relay", "--fail-level=WARNING")
    assert "was not checked" in said
    assert "(zzol_relay.not_checked) redis version, redis role, " in said
    for strict in ([], ["--deploy", "--database=default"]):
        with pytest.raises(SystemCheckError) as failure:
            manage("check", "--tag=zzol_relay", *strict)
        assert 'correct DATABASES["default"]' in str(failure.value)
        assert "database_url" not in str(failure.value)


class OnlySessions:
    def allow_migrate(self, db, app_label, **hints):
        return app_label == "sessions"


@ON_ONE_DATABASE
def test_a_router_can_refuse_the_tables(configure, default_database, engine):
    configure({"default": default_database}, DATABASE_ROUTERS=[OnlySessions()])
    assert "a router does not allow" in migrate()
    assert [name for name in inspect(engine).get_table_names() if "zzol" in name] == []
    manage("flush", "--no-input", "--verbosity=0")


@pytest.mark.extended
@ON_ONE_DATABASE
def test_events_go_on_after_a_flush(project, engine, monkeypatch):
    project(worker=False)
    transaction.atomic(record)("room:A", "t")
    monkeypatch.setattr("builtins.input", lambda question: "no")
    manage("flush")
    assert len(column(engine, "SELECT id FROM zzol_outbox_event")) == 1
    call_command("flush", interactive=False, inhibit_post_migrate=True)
    assert column(engine, "SELECT id FROM zzol_outbox_event") == []
    transaction.atomic(record)("room:A", "t")
    assert [entry.sequence for entry in stream_entries(get_relay(), "room")] == [1, 2]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_several_databases(configure, default_database, relay_tables, sqlite_url, tmp_path):
    """The second is a SQLite file, and the third has no outbox."""
    databases = {
        "default": default_database,
        "billing": database_entry(sqlite_url),
        "logs": database_entry(f"sqlite:///{tmp_path}/logs"),
    }
    configure(databases, *setting_of("two_databases.py"))
    migrate("--database=billing")
    assert "zzol_relay" not in migrate("--database=logs")
    with transaction.atomic():
        with pytest.raises(RecordingError, match=r"atomic\(using='billing'\)"):
            record("invoice:A", "t")
        with pytest.raises(ConfigurationError, match="'logs' has no outbox"):
            record("room:A", "t", using="logs")
        record("room:A", "undone")
        with transaction.atomic(using="billing"):
            with connections["billing"].cursor() as cursor:
                cursor.execute("DELETE FROM django_session")
            record("invoice:A", "sold")
        transaction.set_rollback(True)
    wait_until(lambda: [entry.type for entry in stream_entries(get_relay("billing"), "invoice")] == ["sold"])
    assert run_relay_once(get_relay()) == []


@ON_ONE_DATABASE
def test_a_test_without_a_test_database_leaves_the_real_outbox_alone(project, engine, monkeypatch):
    """Django keeps such a test from its own connections, but not from those of the relay."""
    project(autostart=False)
    transaction.atomic(record)("room:A", "real")
    project(autostart=True)
    monkeypatch.setattr(_TestState, "saved_data", None, raising=False)
    monkeypatch.setattr("zzol_relay.django.databases.TEST_DATABASE_PREFIX", "another_")
    request_started.send(None)
    assert not get_relay().health().ready
    with pytest.raises(ConfigurationError, match="not a test database"):
        run_relay_once(get_relay())
    assert column(engine, "SELECT status FROM zzol_outbox_event") == ["PENDING"]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_project_may_have_its_own_module_uwsgi(project, monkeypatch):
    monkeypatch.setitem(sys.modules, "uwsgi", types.ModuleType("uwsgi"))
    project(autostart=True)
    request_started.send(None)
    wait_until(lambda: get_relay().health().ready)


@ON_ONE_DATABASE
def test_the_relay_waits_for_an_old_process_and_then_works(project, database, engine, caplog):
    """Nothing would start the relay a second time, and the old process may have been killed a moment ago."""
    InstanceStore(database).beat(b"o" * 16, "web-7", "1.10.0", "app", "closed", {})
    project(autostart=True)
    request_started.send(None)
    transaction.atomic(record)("room:A", "t")
    wait_until(lambda: "web-7 (1.10.0)" in " ".join(get_relay().health().reasons))
    wait_until(lambda: "web-7 (1.10.0)" in caplog.text)
    wait_until(lambda: len(column(engine, "SELECT name FROM zzol_relay_instance")) == 2)
    assert column(engine, "SELECT status FROM zzol_outbox_event") == ["PENDING"]
    assert column(engine, "SELECT name FROM zzol_relay_stream") == []

    execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 1 HOUR WHERE name = 'web-7'")
    wait_until(lambda: column(engine, "SELECT status FROM zzol_outbox_event") == ["PUBLISHED"])
    wait_until(lambda: get_relay().health().ready)


@ON_ONE_DATABASE
def test_the_relay_waits_for_another_deployment_and_then_works(project, engine, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.app.admission.ANNOUNCE_INTERVAL_SECONDS", 0.0)
    list_production(redis_client, "room")
    project(autostart=True, heartbeat_interval=0.2)
    request_started.send(None)
    transaction.atomic(record)("room:A", "t")
    wait_until(lambda: "whose database is production" in " ".join(get_relay().health().problems))
    assert column(engine, "SELECT status FROM zzol_outbox_event") == ["PENDING"]

    redis_client.delete("zzol:deployments")
    wait_until(lambda: column(engine, "SELECT status FROM zzol_outbox_event") == ["PUBLISHED"])


@pytest.mark.parametrize("test_name", [None, "chosen"])
def test_testserver_has_its_own_keys_and_tables(test_name, configure, monkeypatch):
    """It makes a test database for one alias, without the environment of tests."""
    names = {"default": "shop", "billing": "test_billing"}
    databases = {alias: database_entry(f"mysql+pymysql://nobody@/{name}") for alias, name in names.items()}
    databases["default"]["TEST"] = {"NAME": test_name}
    configure(databases, {"schema": "real"}, {"database": "billing", "key_prefix": "billing"})
    monkeypatch.setattr("zzol_relay.django.config._real_names", {})
    apps.get_app_config("zzol_relay").ready()
    assert configs()["default"].settings.key_prefix == "zzol"
    connections.settings["default"]["NAME"] = connection.creation._get_test_db_name()
    tested, other = configs().values()
    assert (tested.settings.key_prefix[:5], tested.settings.schema, tested.autostart) == ("test-", None, True)
    assert other.settings.key_prefix.startswith("test-")


def test_testserver_leaves_the_real_outbox_of_another_database_alone(configure, sqlite_engine, monkeypatch):
    databases = {"default": dict(FILE), "billing": FILE | {"NAME": sqlite_engine.url.database}}
    configure(databases, {"database": "billing"})
    monkeypatch.setattr("zzol_relay.django.config._real_names", {})
    apps.get_app_config("zzol_relay").ready()
    connections.settings["default"]["NAME"] = f"test_{FILE['NAME']}"
    with pytest.raises(ConfigurationError, match="not a test database"), transaction.atomic(using="billing"):
        record("room:A", "paid")
    with pytest.raises(ConfigurationError, match="not a test database"):
        engine_of("billing").connect()
    request_started.send(None)
    assert column(sqlite_engine, "SELECT name FROM zzol_relay_instance") == []


def test_parallel_tests_have_their_own_keys_in_redis(configure, monkeypatch):
    """The runner reads the setting, forks, and gives each process a copy of the database."""
    configure({"default": dict(FILE)})
    monkeypatch.setattr(_TestState, "saved_data", None, raising=False)
    before = get_relay().settings.key_prefix
    assert get_relay().settings.key_prefix == before
    connections.settings["default"]["NAME"] = "never-opened_1.sqlite3"
    assert get_relay().settings.key_prefix != before


@pytest.fixture(scope="module")
def tls_server(authority):
    issued = authority.issue("django")
    options = (f"ssl-ca={authority.ca}", f"ssl-cert={issued.cert}", f"ssl-key={issued.key}")
    with DatabaseServer(kind="mariadb", options=options) as server:
        yield server


@pytest.mark.extended
@ON_MYSQLDB_TOO
def test_the_relay_connects_as_django_does(engine_driver, tls_server, authority, configure):
    def ask(statement):
        return get_relay()._process.database.read("test", text(statement))[0][-1]

    options = {"init_command": "SET @mark = 7", "isolation_level": "repeatable read"}
    entry = database_entry(tls_server.url.replace("pymysql", engine_driver), **options)
    configure({"default": entry | {"OPTIONS": options | {"ssl": {"ca": str(authority.ca)}}}})
    assert ask("SHOW SESSION STATUS LIKE 'Ssl_cipher'")
    assert (ask("SELECT @mark"), ask("SELECT @@tx_isolation")) == (7, "READ-COMMITTED")

    with connection.cursor() as cursor:
        cursor.execute("CREATE USER IF NOT EXISTS local@localhost")
    socket = str(tls_server.directory / "data" / "server.sock")
    configure({"default": entry | {"HOST": socket, "PORT": "", "USER": "local", "PASSWORD": "", "NAME": ""}})
    assert ask("SELECT CURRENT_USER()") == "local@localhost"


@ON_MYSQLDB_TOO
@pytest.mark.parametrize("overrides", [False, True])
def test_a_refused_login_says_where_a_backend_must_set_its_password(
    overrides, configure, default_database, monkeypatch
):
    configure({"default": default_database | {"PASSWORD": "outdated"}})
    backend = type(connections["default"])
    connect = backend.get_new_connection
    password = {"password": default_database["PASSWORD"]}
    if overrides:
        monkeypatch.setattr(backend, "get_new_connection", lambda self, given: connect(self, given | password))
    with pytest.raises(OperationalError, match="Access denied") as refused:
        upgrade(engine_of("default"), Settings())
    assert ("get_connection_params()" in str(refused.value)) == overrides

    parameters = backend.get_connection_params
    monkeypatch.setattr(backend, "get_connection_params", lambda self: parameters(self) | password)
    assert pending_revisions(engine_of("default"), Settings())
