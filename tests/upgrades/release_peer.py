"""Records, publishes and consumes events with the version of zzol_relay that PYTHONPATH chooses.

Usage: release_peer.py NAME, with DATABASE_URL and REDIS_URL. Its input are commands: ``record N`` and ``publish N``.
"""

from __future__ import annotations

import os
import sys

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import zzol_relay
from zzol_relay import InboundEvent, Relay, Stream, migrate


def main(name: str) -> None:
    engine = create_engine(os.environ["DATABASE_URL"])
    migrate(engine)
    relay = Relay(engine, [Stream(name="room", shards=2, groups=True)], redis_url=os.environ["REDIS_URL"])

    @relay.consumer(f"consumer-{name}", stream="room")
    def note(session: Session, event: InboundEvent) -> None:
        values = {"reader": name, "event": str(event.event_id)}
        session.execute(text("INSERT INTO noted (reader, event) VALUES (:reader, :event)"), values)

    with relay:
        print("ready", zzol_relay.__file__, flush=True)
        for line in sys.stdin:
            action, count = line.split()
            for number in range(int(count)):
                channel, data = f"room:{number % 5}", {"by": name}
                if action == "record":
                    with Session(engine) as session, session.begin():
                        relay.record(session, channel, "recorded", data)
                else:
                    relay.publish_sync(channel, "published", data)
            print("done", action, flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
