"""A Flask-SocketIO application that makes each call natively or through the emitter."""

import logging
import os
import threading

import flask
import flask_socketio
from flask_sqlalchemy import SQLAlchemy

from tests.adapters.programs.pings import NO_PINGS, expire_ping
from tests.adapters.programs.steps import NAMESPACES, STREAM, allow_crashes, report, running
from zzol_relay import Stream
from zzol_relay.flask import Emitter, FlaskRelay

logging.basicConfig()
allow_crashes()

app = flask.Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"]
db = SQLAlchemy(app)
socketio = flask_socketio.SocketIO(
    app, async_mode=os.environ["KIND"], message_queue=os.environ.get("MESSAGE_QUEUE"), json=flask.json, **NO_PINGS
)
relay = FlaskRelay(db, [Stream(name=STREAM)])
emitter = Emitter(relay, STREAM)
relay.init_app(app)
unblocked = threading.Event()

NATIVE = {
    "emit": flask_socketio.emit,
    "server_emit": socketio.emit,
    "enter_room": flask_socketio.join_room,
    "leave_room": flask_socketio.leave_room,
    "close_room": flask_socketio.close_room,
    "expire_ping": lambda sid: expire_ping(socketio.server, sid),
    "unblock": unblocked.set,
}


def run(number):
    with running(number) as step:
        for method, args, kwargs in step.calls:
            function = NATIVE[method] if step.mode == "native" else getattr(emitter, method)
            function(*args, **kwargs)
        if step.mode == "rollback":
            db.session.rollback()
        else:
            db.session.commit()


for namespace in NAMESPACES:
    socketio.on_event("run", run, namespace)


@socketio.on("disconnect")
def disconnect(reason):
    if reason == socketio.reason.PING_TIMEOUT:
        report("blocked")
        unblocked.wait()
