"""A worker process of a chaos run, with a consumer, a webhook and two tasks.

``python -m loadtest.chaos.worker DIRECTORY NAME SEED [ACTIVITY ...]``
"""

from __future__ import annotations

import importlib.util
import os
import random
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from sqlalchemy import text
from sqlalchemy.orm import Session

from loadtest.chaos.shared import DURABLE, ActionLog, remember, stop_event, streams
from loadtest.chaos.tasks import Service, declare_mail, declare_payout
from loadtest.chaos.waits import wait_for_some
from loadtest.chaos.webhook import declare_webhook
from zzol_relay import Event, InboundEvent, Relay, Settings
from zzol_relay.cli.logs import configure

__all__: list[str] = []


def _is_time_for_full_batches() -> bool:
    """Return True during alternate ten-second periods, in which handlers record no events.

    Recording an event ends the handler's batch, so batches would otherwise rarely fill up.
    """
    return time.monotonic() % 20 < 10


def _add_contention(session: Session, rng: random.Random) -> None:
    if rng.random() < 0.05:
        session.execute(text("UPDATE chaos_ranking SET points = points + 1 WHERE id = :id"), {"id": rng.randrange(4)})
    if rng.random() < 0.002:
        time.sleep(rng.uniform(0.03, 0.11))


def _relay(name: str, activities: Sequence[str], rng: random.Random) -> Relay:
    relay = Relay(Settings.load().database_url, streams(activities), name=name)
    linger = 0.025 if "full-pages" in activities else 0.0

    @relay.consumer("chaos", stream="room", on_replay="apply", linger=linger)
    def handle(session: Session, event: InboundEvent) -> None:
        assert event.event_id is not None
        session.execute(
            text("INSERT INTO chaos_handled (event_id, entry_id, at, process) VALUES (:id, :entry, :at, :process)"),
            {"id": event.event_id.bytes, "entry": event.entry_id, "at": time.time(), "process": os.getpid()},
        )
        if "full-pages" in activities and _is_time_for_full_batches():
            _add_contention(session, rng)
        elif rng.random() < 0.1:
            ways: list[Callable[[Session, Event], Event]] = [relay.record, relay.record_now]
            record = rng.choice(ways)
            remember(session, record(session, event.reply("answered", channel=f"{DURABLE}:re-{event.key}")))
        if "failing-handlers" in activities and rng.random() < 0.003:
            raise RuntimeError("this handler fails sometimes, on purpose")
        if "waiting-handlers" in activities:
            wait_for_some(event)
        if "lost-transactions" in activities and rng.random() < 0.003:
            # Simulate the server's rollback after a deadlock that the handler catches.
            session.execute(text("ROLLBACK"))

    return relay


def _main(directory: str, name: str, seed: str, *activities: str) -> None:
    configure("info", json=False)
    stop = stop_event()
    rng = random.Random(f"{seed} {name}")
    service = Service(Path(directory), activities, rng)
    with ExitStack() as stack:
        if "django" in activities and name[-1] in "13579" and importlib.util.find_spec("django"):
            from loadtest.chaos.django_consumer import django_relay

            log = ActionLog(Path(directory, f"{name}.{os.getpid()}.actions"))
            relay = stack.enter_context(django_relay(activities, rng, log, service))
        else:
            relay = _relay(name, activities, rng)
            declare_payout(relay, service)
        declare_webhook(relay)
        declare_mail(relay, service)
        stack.enter_context(relay)
        print("ready", flush=True)
        stop.wait()


if __name__ == "__main__":
    _main(*sys.argv[1:])
