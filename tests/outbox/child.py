"""A process to be killed: records or works up to a named point, says so on stdout, and waits there for its end.

Usage: child.py ROLE POINT, with DATABASE_URL and REDIS_URL in the environment.
"""

import itertools
import os
import signal
import sys
import threading

from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from tests.support.outbox import STREAMS, before_sending, when
from zzol_relay import Relay
from zzol_relay.telemetry import Claimed, Published

ROLE, POINT = sys.argv[1:]
REDIS_URL = os.environ["REDIS_URL"]
engine = create_engine(os.environ["DATABASE_URL"])


def reach(point: str) -> None:
    """If the test asked for this point, say that it is reached, and go no further."""
    if point == POINT:
        print(f"POINT {point}", flush=True)
        if point == "paused":
            os.kill(os.getpid(), signal.SIGSTOP)
        else:
            threading.Event().wait()


def produce() -> None:
    relay = Relay(engine, STREAMS, redis_url=REDIS_URL, worker=False)
    # Redis learns the script. Otherwise the dispatcher would send the two events, perhaps one by one.
    relay.ping_redis()
    when(relay, Published, lambda: reach("after_xadd"))
    with relay, before_sending(lambda events: reach("after_commit")), Session(engine) as session:
        for n in range(2):
            relay.record(session, "room:A", "t", n)
        reach("before_commit")
        session.commit()
        threading.Event().wait()


def work() -> None:
    relay = Relay(engine, STREAMS, redis_url=REDIS_URL, worker=False, claim_lease=1.0)
    when(relay, Claimed, lambda: reach("holding"))
    when(relay, Published, lambda: reach("between"))
    with relay, before_sending(lambda events: reach("paused")):
        print(f"SETTLED {relay.run_once()}", flush=True)


def poll() -> None:
    """Poll in the background, as the only process."""
    relay = Relay(engine, redis_url=REDIS_URL, claim_lease=60.0, poller_lease=1.0, batch_rows=5)
    numbers = itertools.count(1)
    with before_sending(lambda events: reach(f"batch {next(numbers)}")), relay:
        threading.Event().wait()


{"produce": produce, "work": work, "poll": poll}[ROLE]()
