"""The application and the worker that ``bench jobs`` measures, with either the relay or Celery.

As a program, this is the application: for each number on standard input, it commits that many purchases, each with a
job. The workers import it. ``BENCH_QUEUE`` chooses the variant.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from typing import Any

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

_CHANNELS = 200
_PURCHASE = text("INSERT INTO bench_purchase (customer) VALUES (:customer)")
_PAYMENT = text("INSERT INTO bench_payment (n, sent, begun) VALUES (:n, :sent, :begun)")

_USES_RELAY = os.environ["BENCH_QUEUE"] == "relay"
_engine = create_engine(os.environ["ZZOL_DATABASE_URL"])


def _pay(session: Session, job: Any) -> None:
    session.execute(_PAYMENT, {"n": job["n"], "sent": job["sent"], "begun": time.time()})


def _pay_in_celery(job: Any) -> None:
    with Session(_engine) as session, session.begin():
        _pay(session, job)


# Import only the queue that is measured, because a larger heap makes garbage collection more expensive.
if _USES_RELAY:
    from zzol_relay import Relay, Stream

    relay = Relay(_engine, [Stream(name="order", groups=True, shards=4)], worker=False)
    if __name__ != "__main__":
        relay.consumer("pay", stream="order")(lambda session, event: _pay(session, event.data))
else:
    from celery import Celery  # type: ignore[import-untyped]

    app = Celery("jobs", broker=os.environ["ZZOL_REDIS_URL"])
    app.conf.update(task_ignore_result=True, task_acks_late=True)
    _task = app.task(name="pay")(_pay_in_celery)


def _purchase(number: int) -> None:
    customer = number % _CHANNELS
    job = {"n": number, "sent": time.time(), "note": "x" * 36}
    with Session(_engine) as session, session.begin():
        session.execute(_PURCHASE, {"customer": customer})
        if _USES_RELAY:
            relay.record(session, f"order:{customer}", "placed", job)
    if not _USES_RELAY:
        _task.delay(job)


def _main(per_second: float) -> None:
    sent = 0
    with relay if _USES_RELAY else contextlib.nullcontext():
        for line in sys.stdin:
            began = time.monotonic()
            for number in range(int(line)):
                time.sleep(max(0.0, began + number / per_second - time.monotonic()))
                _purchase(sent + number)
            sent += int(line)
            print(f"sent {sent}.", flush=True)


if __name__ == "__main__":
    _main(float(sys.argv[1]))
