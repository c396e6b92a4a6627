"""docs/reference/sessions.md explains this file."""

import os

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from zzol_relay import Relay, Stream, migrate

engine = create_engine(os.environ["DATABASE_URL"])
game = Relay(engine, [Stream(name="room")])
billing = Relay(
    engine,
    [Stream(name="invoice")],
    table_prefix="billing_",
    key_prefix="billing",
    redis_url=os.environ["BILLING_REDIS_URL"],
)
migrate(engine, settings=game.settings)
migrate(engine, settings=billing.settings)

with game, billing, Session(engine) as session, session.begin():
    game.record(session, "room:ABCD", "bought", {"pieces": 1})
    billing.record(session, "invoice:ABCD", "sold")
