"""docs/guides/embedding.md explains this file."""

import os

from flask import Flask
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

from zzol_relay import BrokerError, Relay, Stream

# In production, add the timeouts from docs/running/connections.md#timeouts-for-your-engine
engine = create_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
sessions = scoped_session(sessionmaker(engine))
relay = Relay(engine, [Stream(name="room", shards=4)])
app = Flask(__name__)


@app.teardown_appcontext
def end_session(error):
    sessions.remove()


@app.post("/rooms/<code>")
def create_room(code):
    code = code.upper()  # MySQL ignores case, but channel names don't.
    sessions.execute(text("INSERT INTO room (code) VALUES (:code)"), {"code": code})
    event = relay.record(sessions, f"room:{code}", "created", {"code": code})
    sessions.commit()
    return {"sequence": event.sequence}, 201


@app.post("/rooms/<code>/taps")
def tap(code):
    try:
        return {"entry": relay.publish_sync(f"room:{code.upper()}", "tap")}, 202
    except BrokerError:
        return {}, 503


if __name__ == "__main__":
    with relay:
        app.run()
