"""``MODULE:NAME`` may name an application or a factory."""

import sys

import pytest

from zzol_relay import ConfigurationError
from zzol_relay.cli.application import import_relay

SOURCE = """
import functools, os
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from starlette.applications import Starlette
from zzol_relay import Relay, Stream
from zzol_relay.flask import FlaskRelay

URL = f"sqlite:///{os.getcwd()}/game.db"
db = SQLAlchemy()
extension = FlaskRelay(db, [Stream(name="flask")])
unused = FlaskRelay(db, [])

def create_relay(stream="plain"):
    return Relay(URL, [Stream(name=stream)])

def create_flask():
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = URL
    db.init_app(app)
    extension.init_app(app)
    return app

def create_asgi():
    app = Starlette()
    app.state.relay = create_relay("asgi")
    return app

def create_bare():
    return Flask(__name__)

cached = functools.cache(create_relay)
app = create_flask()
"""


@pytest.fixture(autouse=True)
def _module(tmp_path, monkeypatch):
    (tmp_path / "factories.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    yield
    sys.modules.pop("factories", None)


@pytest.mark.parametrize(
    ("name", "stream"),
    [
        ("create_relay", "plain"),
        ("create_relay()", "plain"),
        ("create_relay('a')", "a"),
        ("create_relay(stream='b')", "b"),
        ("cached", "plain"),
        ("create_flask", "flask"),
        ("app", "flask"),
        ("extension", "flask"),
        ("create_asgi", "asgi"),
    ],
)
def test_the_relay_is_found(name, stream):
    assert list(import_relay(f"factories:{name}", example="game").streams) == [stream]


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("create_relay(URL)", "literal arguments only"),
        ("create_relay(", "literal arguments only"),
        ("create_relay()()", "literal arguments only"),
        ("create_relay(1, 2)", "too many positional"),
        ("URL()", "cannot be called as a factory"),
        ("missing()", "has no 'missing'"),
        ("create_bare", "returned Flask, which is not a Relay"),
        ("unused", "name your Flask application or its factory"),
    ],
)
def test_a_mistake_is_explained(name, message):
    with pytest.raises(ConfigurationError, match=message):
        import_relay(f"factories:{name}", example="game")
