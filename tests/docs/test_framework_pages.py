"""The code of docs/examples/spring/README.md and docs/examples/laravel/README.md, beside ``serve``. The tests of a
page share their servers."""

import dataclasses
import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import requests
from sqlalchemy import Engine, create_engine
from sqlalchemy.exc import OperationalError
from standardwebhooks import Webhook

from tests.support.frameworks import JAVA, build_laravel, build_spring
from tests.support.outbox import column, execute
from tests.support.server import Server, line_with, program
from tests.support.waiting import wait_until
from zzol_relay.embedded import RedisServer, free_port

pytestmark = [pytest.mark.docs, pytest.mark.release, pytest.mark.timeout(300)]

# As "openssl rand -hex 32" makes them.
KEYS = {"ZZOL_TOKEN_KEY": "0123456789abcdef" * 4, "ZZOL_WEBHOOK_SECRET": "fedcba9876543210" * 4}
DEADLOCK = 1213


@dataclasses.dataclass
class Backend:
    url: str
    directory: Path
    env: dict[str, str]
    engine: Engine
    stack: ExitStack
    rooms: str = ""
    """The name of its table."""
    server: Server = None

    def start(self, *command):
        return self.stack.enter_context(program(*command, directory=self.directory, **self.env))

    def serve(self):
        redis = self.stack.enter_context(RedisServer())
        stores = {"ZZOL_DATABASE_URL": self.engine.url.render_as_string(False), "ZZOL_REDIS_URL": redis.url}
        server = Server("--migrate", "--config", str(self.directory / "relay.toml"), **stores, **self.env)
        self.server = self.stack.enter_context(server)

    def request(self, method, path, **options):
        return requests.request(method, self.url + path, timeout=60, **options)

    def add_room(self):
        code = uuid.uuid4().hex[:8]
        execute(self.engine, f"INSERT INTO {self.rooms} (code, name) VALUES (:code, 'Lobby')", code=code)
        return code

    def rename(self, code, name, **more):
        return self.request("PUT", f"/rooms/{code}", json={"name": name, **more})

    def name_of(self, code):
        return column(self.engine, f"SELECT name FROM {self.rooms} WHERE code = '{code}'")[0]

    def recorded(self, code):
        payloads = column(
            self.engine, f"SELECT payload FROM zzol_outbox_event WHERE channel = 'room:{code}' ORDER BY id"
        )
        return [json.loads(payload)["name"] for payload in payloads]

    def history(self, code):
        return column(self.engine, f"SELECT name FROM room_history WHERE channel = 'room:{code}' ORDER BY id")

    def post_events(self, events, secrets=(KEYS["ZZOL_WEBHOOK_SECRET"],), age=0):
        """Send a request as the relay does. Returns its status."""
        body = json.dumps({"events": events})
        time = datetime.now(UTC) - timedelta(seconds=age)
        headers = {
            "Content-Type": "application/json",
            "webhook-id": "batch",
            "webhook-timestamp": str(int(time.timestamp())),
            "webhook-signature": " ".join(Webhook(secret).sign("batch", time, body) for secret in secrets),
        }
        return self.request("POST", "/relay/events", data=body, headers=headers).status_code


@pytest.fixture(scope="module")
def new_backend(_databases, _database_kind, tmp_path_factory):
    """Makes a database and a folder for a backend, and the variables that a load test would give it."""
    with ExitStack() as stack:

        def make():
            url = stack.enter_context(_databases.database(_databases.server(_database_kind), with_tables=False))
            engine = create_engine(url)
            stack.callback(engine.dispose)
            port = free_port()
            address = f"http://127.0.0.1:{port}"
            env = KEYS | {"ZZOLTEST_BACKEND_PORT": str(port), "ZZOLTEST_BACKEND_URL": address}
            for part in ("host", "port", "database", "username", "password"):
                env[f"ZZOLTEST_DB_{part.upper()}"] = str(getattr(engine.url, part))
            return Backend(address, tmp_path_factory.mktemp("backend"), env, engine, stack)

        yield make


@pytest.fixture(scope="module")
def spring(new_backend):
    backend = new_backend()
    backend.rooms = "room"
    for statement in build_spring(backend.directory):
        execute(backend.engine, statement)
    java = backend.start(*JAVA)
    backend.serve()
    line_with(java, "backend started")
    return backend


@pytest.fixture(scope="module")
def laravel(new_backend):
    backend = new_backend()
    backend.rooms = "rooms"
    backend.env["APP_ENV"] = "loadtest"
    build_laravel(backend.directory)
    migration = backend.start("php", "artisan", "migrate", "--force")
    assert migration.wait(60) == 0, migration.lines
    php = backend.start("php", "-S", backend.url.removeprefix("http://"), "-t", "public")
    backend.serve()
    line_with(php, "started")
    return backend


@pytest.fixture(params=["spring", "laravel"])
def backend(request):
    return request.getfixturevalue(request.param)


def renamed(code, name):
    return {"id": str(uuid.uuid4()), "channel": f"room:{code}", "type": "renamed", "data": {"name": name}}


def test_a_change_reaches_the_client_and_the_webhook(backend):
    code, names = backend.add_room(), [' 민수 "🎲" \\ ', ""]
    token = backend.request("GET", f"/rooms/{code.upper()}/token", headers={"X-User": "ann"}).text
    with backend.server.client(token, f"room:{code}") as client:
        assert client.ask("subscribe", channel="room:other")["error"]["message"] == "permission denied"
        for name in names:
            assert backend.rename(code, name).status_code == 200
            assert json.loads(client.publication())["push"]["pub"]["data"] == {"name": name}
            assert backend.name_of(code) == name
    wait_until(lambda: backend.history(code) == names, 60)


def test_a_refused_event_takes_its_change_with_it(backend):
    code = backend.add_room()
    # The name fits its column. In JSON, each of these characters takes six bytes, which is too much for an event.
    answer = backend.rename(code, "\x01" * 60_000)
    assert answer.status_code == 500
    assert "zzol-relay: data" in answer.text
    assert (backend.name_of(code), backend.recorded(code)) == ("Lobby", [])


@pytest.mark.parametrize(
    ("backend", "path", "error"),
    [
        ("spring", "/without-transaction", "IllegalTransactionStateException"),
        ("spring", "/after-commit", "TransactionRequiredException"),
        ("laravel", "/without-transaction", "no transaction is open"),
        ("laravel", "/after-commit", "no transaction is open"),
    ],
    indirect=["backend"],
)
def test_an_event_outside_a_transaction_is_refused(backend, path, error):
    answer = backend.request("POST", path, headers={"Accept": "application/json, text/html"})
    assert answer.status_code == 500
    assert error in answer.text
    assert backend.recorded("OUTSIDE") == []


def test_the_webhook_handles_each_event_once(backend):
    first, second, third = (renamed("ONCE", name) for name in "abc")
    assert backend.post_events([first, second | {"data": {}}]) == 500
    assert backend.post_events([first, second]) == 204
    assert backend.post_events([second, third]) == 204
    assert backend.post_events([]) == 204
    assert backend.history("ONCE") == ["a", "b", "c"]


def test_the_webhook_checks_the_signature(backend):
    events, other = [renamed("SIGNED", "a")], "a" * 64
    assert backend.post_events(events, secrets=[other]) == 401
    assert backend.post_events(events, age=600) == 401
    assert backend.request("POST", "/relay/events", json={"events": events}).status_code in (400, 401)
    assert backend.history("SIGNED") == []
    assert backend.post_events(events, secrets=[other, KEYS["ZZOL_WEBHOOK_SECRET"]]) == 204
    assert backend.history("SIGNED") == ["a"]


def test_the_test_for_spring_passes(spring):
    assert "OK (1 test)" in spring.request("POST", "/tests").text
    assert spring.recorded("TEST") == []


def test_the_test_for_laravel_passes(laravel):
    phpunit = laravel.start("phpunit", "--bootstrap", "bootstrap/app.php", "tests/Feature")
    assert phpunit.wait(60) == 0, phpunit.lines
    assert "OK (1 test, 1 assertion)" in phpunit.lines
    assert laravel.recorded("TEST") == []


def test_the_health_route_for_laravel_answers(laravel):
    assert laravel.request("GET", "/health").json() == [{"1": 1}]


def rename_while_another_holds_the_row(spring, code, **options):
    """The other transaction records when Hibernate has sent its UPDATE. Returns how many of the two have deadlocked."""
    updates = "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND info LIKE 'update room %'"
    deadlocks = 0
    with ThreadPoolExecutor(1) as thread, spring.engine.connect() as other:
        other.exec_driver_sql(f"SELECT name FROM room WHERE code = '{code}' FOR UPDATE")
        answer = thread.submit(spring.rename, code, "second", **options)
        wait_until(lambda: column(spring.engine, updates), 60)
        try:
            other.exec_driver_sql(f"""CALL zzol_record('room:{code}', 'renamed', '{{"name": "first"}}')""")
            other.commit()
        except OperationalError as error:
            deadlocks += error.orig.args[0] == DEADLOCK
    return deadlocks + ("Deadlock found" in answer.result().text)


def test_hibernate_deadlocks_without_the_flush(spring):
    code = spring.add_room()
    assert rename_while_another_holds_the_row(spring, code, skip_flush="yes") == 1
    assert len(spring.recorded(code)) == 1


def test_the_flush_avoids_the_deadlock(spring):
    code = spring.add_room()
    assert rename_while_another_holds_the_row(spring, code) == 0
    assert spring.recorded(code) == ["first", "second"]
