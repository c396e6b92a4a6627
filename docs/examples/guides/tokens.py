"""docs/reference/sessions.md explains this file."""

import os
from pathlib import Path

from sqlalchemy import create_engine, event

from zzol_relay import Relay, Stream

# For TLS: connect_args={"ssl": {"ca": "/etc/ssl/rds.pem"}}
engine = create_engine(os.environ["DATABASE_URL"])


@event.listens_for(engine, "do_connect")
def use_current_token(dialect, record, arguments, keywords):
    keywords["password"] = Path(os.environ["TOKEN_FILE"]).read_text().strip()


with Relay(engine, [Stream(name="room", shards=4)]) as relay:
    print(relay.status().backlog)
