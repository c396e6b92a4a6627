"""``Emitter`` in an application's own tests: no Redis and no tables. ``test_differential.py`` has real clients."""

import contextlib
import functools
import json
import threading
import uuid
from contextlib import suppress
from datetime import datetime
from types import SimpleNamespace
from unittest import mock

import flask
import pytest
from flask_socketio import SocketIO, send
from flask_sqlalchemy import SQLAlchemy
from socketio.packet import Packet

from tests.support.note_model import Note
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, InvalidEventError, PayloadTooLargeError, Stream, UnknownStreamError
from zzol_relay.flask import Emitter, FlaskRelay


class Game:
    def __init__(self, url, *, testing, redis_url="unix:///nonexistent/redis.sock"):
        self.app = flask.Flask(__name__)
        self.app.config.update(SQLALCHEMY_DATABASE_URI=url, ZZOL_REDIS_URL=redis_url)
        self.db = SQLAlchemy(self.app)
        self.session = self.db.session
        socketio = self.socketio = SocketIO(self.app, async_mode="threading")
        self.relay = FlaskRelay(self.db, [Stream(name="io"), Stream(name="room")])
        self.relay.init_app(self.app)
        self.emitter = Emitter(self.relay, "io")
        self.app.testing = testing
        socketio.on_event("act", lambda: self._action())
        self.ann = socketio.test_client(self.app)
        self.bob = socketio.test_client(self.app)

    def handle(self, action):
        """Run the function as the handler of an event from Ann."""
        self._action = action
        self.ann.emit("act")


def names(client):
    return [each["name"] for each in client.get_received()]


@pytest.fixture(params=["memory", "memory without testing", "file"])
def game(request, sqlite_url):
    game = Game(sqlite_url if request.param == "file" else "sqlite://", testing="without" not in request.param)
    yield game
    with game.app.app_context():
        game.db.engine.dispose()


def test_the_default_recipients_are_those_of_flask_socketio(game, caplog):
    @game.handle
    def handler():
        game.emitter.emit("own")
        game.emitter.emit("others", broadcast=True, include_self=False)
        game.emitter.server_emit("all")
        assert names(game.ann) == []
        game.session.commit()

    assert (names(game.ann), names(game.bob)) == (["own", "all"], ["others", "all"])
    assert bool(caplog.messages) == ("must be a file" in caplog.text) == (not game.app.testing)


def test_only_what_commits_is_sent_with_the_data_of_its_call(game):
    @game.handle
    def handler():
        game.emitter.emit("undone")
        game.session.rollback()
        board = [1]
        game.emitter.emit("first", (board, b"\x00"))
        board.append(2)
        with suppress(KeyError), game.session.begin_nested():
            with game.session.begin_nested():
                game.emitter.emit("released, and then undone")
            raise KeyError
        with game.session.begin_nested():
            game.emitter.emit("released")
        game.session.begin_nested()
        game.emitter.emit("open")
        game.session.commit()

    received = [(each["name"], each["args"]) for each in game.ann.get_received()]
    assert received == [("first", [[1], b"\x00"]), ("released", []), ("open", [])]


def test_changes_of_a_room_keep_their_place(game):
    room = uuid.UUID(int=7)

    @game.handle
    def handler():
        for name, change in (("game over", game.emitter.close_room), ("rematch", game.emitter.leave_room)):
            game.emitter.enter_room(room)
            game.emitter.emit(name, to=room)
            change(room)
            game.emitter.emit("missed", to=room)
        game.session.commit()

    assert (names(game.ann), names(game.bob)) == (["game over", "rematch"], [])


def test_a_missing_commit_sends_nothing_and_warns_once_for_each_name(game, caplog, request):
    first, second = f"a {request.node.name}", f"b {request.node.name}"
    for name in (first, first, second):
        game.handle(lambda name=name: game.emitter.emit(name, "secret"))
    game.handle(lambda: (game.emitter.emit("undone"), game.session.rollback()))
    assert names(game.ann) == []
    assert [record.event_name for record in caplog.records if record.levelname == "WARNING"] == [first, second]
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("options", "error", "says"),
    [
        ({"callback": print}, InvalidEventError, "callback"),
        ({"ignore_queue": True}, InvalidEventError, "ignore_queue"),
        ({"to": None}, InvalidEventError, "recipient is None"),
        ({"include_self": False}, InvalidEventError, "no current client"),
        ({"to": ["A", None]}, InvalidEventError, "room"),
        ({"to": object()}, InvalidEventError, "room"),
        ({"key": object()}, InvalidEventError, "key"),
        ({"key": "k" * 999}, InvalidEventError, "channel"),
        ({"data": "x" * 300_000}, PayloadTooLargeError, "bytes"),
        ({"data": datetime(2026, 1, 2)}, TypeError, "not JSON serializable"),
        ({"rom": "A"}, TypeError, "rom"),
    ],
)
@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_the_limits_of_production_raise_at_the_call(game, options, error, says):
    with game.app.app_context():
        with pytest.raises(error, match=says):
            game.emitter.emit("refused", **{"to": "A"} | options)
        game.emitter.server_emit("next")
        game.session.commit()
    assert names(game.ann) == ["next"]


@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_the_stream_belongs_to_one_emitter(game):
    with pytest.raises(ConfigurationError, match="private"):
        game.relay.current.hub("room", "io", tokens=None)
    with pytest.raises(ConfigurationError, match="twice"):
        Emitter(game.relay, "io")
    with pytest.raises(UnknownStreamError):
        Emitter(game.relay, "absent")
    game.relay.current.hub("room", tokens=None)
    with pytest.raises(ConfigurationError, match="private"):
        Emitter(game.relay, "room")


@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_sqlite_in_memory_still_has_no_outbox(game):
    relay = game.relay.current
    for use in (relay.start, relay.status, lambda: relay.record(game.session, "room:A", "moved")):
        with game.app.app_context(), pytest.raises(ConfigurationError, match="must be a file"):
            use()


def test_a_test_that_starts_the_relay_gets_its_events_through_redis(sqlite_engine, redis_server, redis_client):
    game = Game(sqlite_engine.url, testing=True, redis_url=redis_server.url)
    game.relay.start()
    try:
        game.handle(lambda: (game.emitter.emit("moved", b"4"), game.session.commit()))
        wait_until(lambda: game.ann.queue)
    finally:
        game.relay.current.stop()
        with game.app.app_context():
            game.db.engine.dispose()
    assert game.ann.get_received() == [{"name": "moved", "args": [b"4"], "namespace": "/"}]
    assert redis_client.xlen("zzol:{io:0}") == 1


@pytest.mark.parametrize("kind", [list, tuple, set])
@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_any_collection_of_sids_is_skipped(game, kind):
    game.handle(lambda: (game.emitter.server_emit("others", skip_sid=kind([flask.request.sid])), game.session.commit()))
    assert (names(game.ann), names(game.bob)) == ([], ["others"])


@pytest.mark.parametrize(
    ("method", "options", "is_refused"),
    [
        ("server_emit", {"to": None}, True),
        ("server_emit", {"room": None}, True),
        ("server_emit", {"to": ["A", "user:None"]}, True),
        ("emit", {"to": None}, True),
        ("emit", {"room": None, "broadcast": True}, True),
        ("emit", {"to": "user:None"}, True),
        ("server_emit", {}, False),
        ("server_emit", {"to": None, "room": "A"}, False),
        ("server_emit", {"to": "Nonesuch"}, False),
        ("emit", {}, False),
        ("emit", {"broadcast": True}, False),
    ],
)
@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_a_recipient_that_may_be_an_unflushed_key_is_refused(game, method, options, is_refused):
    @game.handle
    def handler():
        Note.metadata.create_all(game.db.engine)
        game.session.add(Note())
        with pytest.raises(InvalidEventError, match="flush") if is_refused else contextlib.nullcontext():
            getattr(game.emitter, method)("note", **options)
        game.session.commit()
        game.emitter.server_emit("handled")
        game.session.commit()

    received = names(game.ann)
    assert received == ["handled"] if is_refused else "handled" in received


@pytest.mark.parametrize("is_spied_on", [False, True])
@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_an_empty_recipient_is_not_a_broadcast(game, is_spied_on, monkeypatch):
    if is_spied_on:
        monkeypatch.setattr(game.socketio, "emit", mock.Mock(wraps=game.socketio.emit))

    @game.handle
    def handler():
        game.emitter.enter_room(0)
        for recipient in ([], (), "", 0):
            for name in ("to", "room"):
                game.emitter.server_emit(repr(recipient), **{name: recipient})
                game.emitter.emit(repr(recipient), broadcast=True, **{name: recipient})
        game.session.commit()

    assert (names(game.ann), names(game.bob)) == (["0"] * 4, [])


@pytest.mark.parametrize("is_spied_on", [False, True])
@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_data_needs_only_to_suit_the_encoder(game, is_spied_on, monkeypatch):
    dumps = functools.partial(json.dumps, default=lambda value: getattr(value, "name", None) or list(value))
    monkeypatch.setattr(Packet, "json", SimpleNamespace(dumps=dumps, loads=json.loads))
    if is_spied_on:
        monkeypatch.setattr(game.socketio, "emit", mock.Mock(wraps=game.socketio.emit))
    data = ({"ann": 3}.values(), SimpleNamespace(name="bob", lock=threading.Lock()))
    game.handle(lambda: (game.emitter.emit("scores", data), game.session.commit()))
    assert game.ann.get_received()[0]["args"] == [[3], "bob"]


@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_a_test_gets_the_frames_that_were_encoded_at_the_call(game, monkeypatch):
    @game.handle
    def handler():
        with monkeypatch.context() as patch:
            patch.setattr(Packet, "json", SimpleNamespace(dumps=functools.partial(json.dumps, default=str)))
            game.emitter.emit("at", datetime(2026, 1, 2))
        game.session.commit()

    assert game.ann.get_received()[0]["args"] == ["2026-01-02 00:00:00"]


@pytest.mark.parametrize("place", ["instance", "class", "server"])
@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_a_spy_on_socketio_gets_the_call(game, place, monkeypatch):
    owner = {"instance": game.socketio, "class": SocketIO, "server": game.socketio.server}[place]
    emit = owner.emit
    calls = []

    @functools.wraps(emit)
    def spy(*arguments, **options):
        calls.append((*arguments[-2:], options.get("to")))
        emit(*arguments, **options)

    monkeypatch.setattr(owner, "emit", spy)

    @game.handle
    def handler():
        board = [1]
        game.emitter.emit("moved", board, broadcast=True)
        board.append(2)
        game.session.commit()

    assert calls == [("moved", [1], None)]
    assert names(game.bob) == ["moved"]


@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_an_application_without_socketio_emits_to_the_test_clients_of_the_site(game):
    admin = flask.Flask("admin")
    admin.config.update(game.app.config)
    game.db.init_app(admin)
    game.relay.init_app(admin)
    with admin.app_context():
        game.emitter.server_emit("notice")
        game.session.commit()
        game.db.engine.dispose()
    assert names(game.ann) == ["notice"]


@pytest.mark.parametrize("game", ["memory"], indirect=True)
def test_the_guides_replacements_for_send(game):
    @game.handle
    def handler():
        send({"a": 1})
        send({"a": 1}, json=True)
        game.emitter.emit("message", {"a": 1})
        game.emitter.emit("json", {"a": 1})
        game.session.commit()

    received = game.ann.get_received()
    assert len(received) == 4
    assert received[:2] == received[2:]
