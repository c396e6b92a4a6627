"""Named timers and the clock, through the Flask extension."""

from datetime import UTC, datetime

from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text

from zzol_relay import Stream, migrate
from zzol_relay.flask import FlaskRelay
from zzol_relay.testing import set_time


def test_a_named_timer_replaces_or_keeps_the_previous_one_and_can_be_canceled(tmp_path):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/game.db"
    db = SQLAlchemy(app)
    relay = FlaskRelay(db, [Stream(name="room")])
    relay.init_app(app)
    with app.app_context():
        migrate(db.engine)
        for turn in (1, 2):
            timer = relay.record(db.session, "room:A", "time_up", turn, at="1h", name="turn")
            db.session.commit()
        assert relay.record(db.session, "room:A", "time_up", 3, at="2h", name="turn", replace=False) is None
        db.session.commit()
        assert db.session.scalars(text("SELECT event_id FROM zzol_outbox_scheduled")).all() == [timer.event_id.bytes]
        assert relay.current.cancel(db.session, channel="room:A", name="turn")
        db.session.commit()
        assert relay.record(db.session, "room:A", "time_up", 4, at="1h", name="turn", replace=False).data == 4
        db.session.commit()
        assert relay.now().year == datetime.now(UTC).year
        set_time(relay.current, datetime(1999, 1, 1, tzinfo=UTC))
        assert relay.now().year == 1999
        relay.current.stop()
        db.engine.dispose()
