"""A member of a consumer group, to be killed. Usage: consumer_child.py POINT, with DATABASE_URL and REDIS_URL.

POINT: ``run``; ``handler``: stops inside the handler; ``before_inbox``: stops between the handlers and the inbox's
rows; ``before_ack``: stops between commit and acknowledgement; ``on_give_up``: fails, and stops in that callback.
"""

import os
import queue
import signal
import sys
import threading
import time
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.event import listens_for
from sqlalchemy.orm import Session

from tests.support.consumers import FAST, ORDERS, write
from tests.support.timeouts import relaxed_settings
from zzol_relay import InboundEvent, Relay


def reach(point: str) -> None:
    print(f"POINT {point}", flush=True)
    threading.Event().wait()


def main(point: str) -> None:
    options = {name: value for name, value in FAST.items() if name != "worker"}
    options["max_attempts"] = int(os.environ.get("MAX_ATTEMPTS", "10"))
    settings = relaxed_settings(redis_url=os.environ["REDIS_URL"], consumer_lease=1.0, **options)
    engine = create_engine(os.environ["DATABASE_URL"], pool_size=8)
    relay = Relay(engine, [ORDERS], settings=settings, worker=False)

    def give_up(session: Session, event: InboundEvent, error: str) -> None:
        write(session, event)
        reach(point)

    giving_up: dict[str, Any] = {"on_give_up": give_up, "compensates": True, "max_attempts": 1}

    @relay.consumer("billing", stream="orders", **(giving_up if point == "on_give_up" else {}))
    def handle(session: Session, event: InboundEvent) -> None:
        write(session, event)
        if point == "on_give_up":
            raise ValueError(f"failure in attempt {event.deliveries}")
        if point == "handler":
            reach(point)

    if point == "before_inbox":

        @listens_for(engine, "before_cursor_execute")
        def stop_at_the_inbox(connection: Any, cursor: Any, statement: str, *_: Any) -> None:
            if statement.startswith("INSERT INTO zzol_inbox_event "):
                reach(point)

    if point == "before_ack":
        from zzol_relay.consumers.redis.group import Group

        async def ack(self: Group, ids: Any, proof: Any) -> None:
            if ids:
                reach(point)

        Group.ack = ack  # type: ignore[method-assign]
    # No Event: its set() would wait for ever if the signal came while wait() holds the event's lock.
    signals: queue.SimpleQueue[int] = queue.SimpleQueue()
    signal.signal(signal.SIGTERM, lambda number, _: signals.put(number))
    with relay:
        print("READY", flush=True)
        while signals.empty():
            time.sleep(0.02)


if __name__ == "__main__":
    main(sys.argv[1])
