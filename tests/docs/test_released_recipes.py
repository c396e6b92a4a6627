"""The Socket.IO recipes of an earlier release's manual keep working. They come from the git history."""

import re

import pytest

from tests.support.releases import check_out
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.docs, pytest.mark.release]

CLIENT = """
from datetime import UTC, datetime
from flask_game import *
from tests.support.waiting import wait_until

app = create_app()
client = socketio.test_client(app)
client.emit("join", "A")
app.app_context().push()

def receive():
    wait_until(lambda: client.queue)
    return client.get_received()
"""
NAMES = """
naive = datetime(2026, 1, 2, 3, 4)
for name in ("new message", "order:paid", "주문"):
    for data in (None, (), (1, {"a": 2}), [1, 2], ([1],), naive.isoformat()):
        socketio.emit(name, data, to="A")
        expected = client.get_received()
        record_emit(name, data, to="B")
        record_emit(name, data, to="A")
        db.session.commit()
        assert receive() == expected
sid = socketio.server.manager.sid_from_eio_sid(client.eio_sid, "/")
record_emit("hand", "secret", to="another-sid", room="A")
record_emit("at", naive.replace(tzinfo=UTC), to=sid, room="A")
db.session.commit()
print(*receive()[0]["args"])
"""
CACHE = """
import flask_game, types

cached = {"board:A": "stale"}
flask_game.cache = types.SimpleNamespace(delete=cached.pop)
relay.record(db.session, "room:A", "moved", 1)
db.session.commit()
receive()  # The application has not yet cleared its cache.
print(cached.get("board:A", "fresh"))
"""
EXISTING_TESTS = """
from decimal import Decimal
import pytest
from flask_game import create_app, db, relay, socketio

@pytest.fixture
def app():
    app = create_app()
    app.testing = True
    with app.app_context():
        db.create_all()
    return app

@pytest.mark.parametrize("square", [1, 2])
def test_move(app, square):
    ann, bob = socketio.test_client(app), socketio.test_client(app)
    ann.emit("join", "A")
    ann.emit("move", "A", square)
    bob.emit("join", "A")
    assert ann.get_received() == [{"name": "moved", "args": [{"square": square}], "namespace": "/"}]
    assert bob.get_received() == []
    with app.app_context():
        relay.record(db.session, "room:A", "undone")
        db.session.rollback()
        relay.record(db.session, "room:A", "paid", {1: Decimal("1.50")})
        relay.record(db.session, "room:A", "closed")
        assert ann.get_received() == []
        db.session.commit()
        assert [each["args"] for each in ann.get_received()] == [[{"1": "1.50"}], []]
"""


def paste(guide, heading, place):
    """Put the code under the heading into the program, in place of the pattern's match."""
    recipe = re.search(rf"(?s)## {heading}\n.*?```python\n(.*?)```", guide.text)[1]
    program, count = re.subn(place, lambda match: match["indent"] + recipe, guide.programs["flask_game.py"])
    assert count == 1
    guide.programs["flask_game.py"] = program


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    directory = tmp_path_factory.mktemp("release")
    check_out("b89d84e3", directory)
    return directory


@pytest.fixture
def guide(page, release):
    return page(str(release / "docs/tutorials/existing-app.md"))


def test_clients_get_the_same_names_and_arguments_as_from_emit(guide, run_program, relay_tables):
    paste(guide, "Keep your event names", r"(?P<indent>)@relay.listener(.+\n)+")
    assert run_program(guide, CLIENT + NAMES).output() == ["2026-01-02T03:04:00+00:00"]


@pytest.mark.parametrize("has_recipe", [False, True])
def test_the_cache_is_cleared_before_a_client_gets_the_event(has_recipe, guide, run_program, relay_tables):
    if has_recipe:
        paste(guide, "Clear caches before the emit", r"(?m)^(?=(?P<indent> +)socketio.emit)")
    assert run_program(guide, CLIENT + CACHE).output() == ["fresh" if has_recipe else "stale"]


@pytest.mark.parametrize(("is_sqlite", "has_app_fixture"), [(False, True), (True, True), (True, False)])
def test_existing_tests_get_their_events_without_redis(is_sqlite, has_app_fixture, guide, run_program, tmp_path):
    tests = EXISTING_TESTS
    if not has_app_fixture:
        guide.programs["conftest.py"] += re.search(r"(?s)fixture instead:\n\n```python(.*?)```", guide.text)[1]
        tests = tests.replace("@pytest.fixture\ndef app", "def make_app")
        tests = tests.replace("(app, square):", "(square):\n    app = make_app()")
    (tmp_path / "test_game.py").write_text(tests)
    env = {"ZZOL_REDIS_URL": f"redis://127.0.0.1:{free_port()}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    if is_sqlite:
        env["DATABASE_URL"] = f"sqlite:///{tmp_path}/game.db"
    lines = run_program(guide, "import pytest; pytest.main()", "-q", str(tmp_path), **env).output()
    assert lines[-1].startswith("2 passed"), "\n".join(lines)
    assert "error" not in lines[-1], "\n".join(lines)
