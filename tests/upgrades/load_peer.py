"""A shop that records events and timers without a pause, with the version of zzol_relay that PYTHONPATH chooses.

Usage: load_peer.py NAME, with DATABASE_URL and ZZOL_REDIS_URL. It takes commands like ``upgrade_peer.py``.
The table ``sent`` lists each event that must be handled, and ``handled`` each time that it was.
The table ``called`` lists each call of a task that took effect.
"""

import asyncio
import contextlib
import inspect
import itertools
import os
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

import msgspec
from sqlalchemy import create_engine, text
from websockets.asyncio.server import serve

import zzol_relay
from zzol_relay import DeadLetterFilter, GiveUp, Relay, RetryLater, Stream, migrate
from zzol_relay.app.internals import process_of
from zzol_relay.hub import Tokens
from zzol_relay.outbox.recurring.sql.store import RecurringStore

NAME = sys.argv[1]
STREAMS = [
    Stream(name="room"),
    Stream(name="transfer", groups=True, shards=2),
    *(Stream(name=name, groups=True) for name in ("order", "payout", "sale", "stock", "mail")),
]
LONG_BACKOFF = {"max_attempts": 5, "retry_delay": "1h", "retry_delay_max": "1h"}
engine = create_engine(os.environ["DATABASE_URL"])
read_schedules = RecurringStore.read


def read_at_the_tests_time(store, names=None):
    with engine.connect() as connection:
        now = connection.scalar(text("SELECT now FROM clock"))
    return now.replace(tzinfo=UTC), read_schedules(store, names)[1]


def note(session, event, what):
    values = {"id": str(event.event_id), "channel": event.channel, "sequence": event.sequence, "what": what}
    session.execute(
        text("INSERT INTO handled VALUES (NULL, :id, :channel, :sequence, :what, :by)"), values | {"by": NAME}
    )


def handle(session, event):
    if event.type == "risky" and session.scalar(text("SELECT is_down FROM bank")):
        raise TimeoutError("the bank does not answer")
    note(session, event, event.type)


def refund(session, event, error):
    note(session, event, "refunded")


def note_call(connection, event):
    connection.execute(text("INSERT INTO called VALUES (:id)"), {"id": str(event.event_id)})


def transfer(event):
    """The bank answers a "delayed" transfer only when the release that didn't record it asks."""
    if event.type == "refused":
        raise GiveUp("the account is closed")
    if event.type == "delayed" and event.key == f"delayed-{NAME}":
        raise TimeoutError("the bank does not answer")
    with engine.begin() as connection:
        note_call(connection, event)


def send_mail(event):
    """Fail unless replayed. A replay is postponed until the test lets its number through."""
    if not event.replayed:
        raise TimeoutError("the mail server does not answer")
    with engine.begin() as connection:
        if event.sequence > connection.scalar(text("SELECT last_sequence FROM gate")):
            raise RetryLater(after=0.2)
        note_call(connection, event)


def book(session, event, result):
    note(session, event, event.type)


def exit_code(*arguments):
    """Run this release's ``zzol-relay``."""
    command = [sys.executable, "-P", "-m", "zzol_relay.cli", "--database-url", os.environ["ADMIN_URL"], *arguments]
    return subprocess.run(command, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=False).returncode


class Shop:
    async def start(self):
        """Returns the hub's port."""
        self.relay = relay = Relay(
            engine, STREAMS, name=NAME, redis_timeout=10, poll_interval=0.1, consumer_idle=0.5, recovery_interval=0.2
        )
        relay.consumer("orders", stream="order", max_attempts=1)(handle)
        relay.consumer("payouts", stream="payout", **LONG_BACKOFF)(handle)
        relay.consumer("sales", stream="sale", max_attempts=1, on_give_up=refund, compensates=True)(handle)
        relay.consumer("stock", stream="stock", max_attempts=1)(self._restock)
        refunds = {"on_give_up": refund, "compensates": True}
        relay.task("transfers", stream="transfer", rate="20/s", on_success=book, **refunds, **LONG_BACKOFF)(transfer)
        relay.task("mails", stream="mail", rate="100/s", on_success=book, max_attempts=1)(send_mail)
        relay.recurring("order:report", "hourly", cron="0 * * * *")
        self._stopping = threading.Event()
        self._running = running = contextlib.AsyncExitStack()
        await running.enter_async_context(relay)
        self._hub = hub = await running.enter_async_context(relay.hub("room", tokens=Tokens({"k": b"k" * 32})))
        server = await running.enter_async_context(
            serve(hub.websocket_handler, "127.0.0.1", 0, **hub.websocket_options)
        )
        self._load = asyncio.create_task(asyncio.to_thread(self._record_until_stopped))
        return server.sockets[0].getsockname()[1]

    async def stop(self):
        await self.stop_recording()
        await self._running.aclose()

    async def stop_recording(self):
        self._stopping.set()
        await self._load

    def migrate(self):
        migrate(os.environ["ADMIN_URL"])

    def check_schema(self):
        return exit_code("migrate", "--check")

    def check_health(self):
        return exit_code("status", "--health")

    def check_schedules(self):
        process_of(self.relay).recurring.run_once()

    def leave_work(self):
        """Leave a dead letter, a refund, two waiting retries with an event behind each, and a timer for tomorrow."""
        with self.relay.begin(engine) as connection:
            self._record(connection, f"order:dead-{NAME}", "risky")
            self._record(connection, f"payout:{NAME}", "risky")
            self._record(connection, f"payout:{NAME}", "behind")
            self._record(connection, f"transfer:refused-{NAME}", "refused")
            self._record(connection, f"transfer:delayed-{NAME}", "delayed")
            self._record(connection, f"transfer:delayed-{NAME}", "behind")
            self._record(connection, f"order:later-{NAME}", "timer", at=timedelta(days=1))

    def leave_an_incident(self):
        """Leave 25 dead letters in each of two channels, both of a consumer and of a task."""
        with self.relay.begin(engine) as connection:
            for channel in 25 * ["stock:A", "stock:B"]:
                self._record(connection, channel, "restocked")
            for channel in 25 * ["mail:A", "mail:B"]:
                self._record(connection, channel, "mailed")

    def replay_the_incident(self):
        with self._operator() as relay:
            return [relay.consumer_dead_letters.replay(DeadLetterFilter(consumer=name)) for name in ("stock", "mails")]

    def send_a_burst(self):
        """Record three seconds' worth of transfers."""
        with self.relay.begin(engine) as connection:
            for number in range(60):
                self._record(connection, f"transfer:burst-{number % 20}", "burst")

    def retry_transfers(self):
        with self._operator() as relay:
            relay.retries.retry(DeadLetterFilter(consumer="transfers"))

    async def block(self):
        await self._hub.block(f"blocked by {NAME}")

    def use_named_timers(self):
        with self.relay.begin(engine) as connection:
            self.relay.record(connection, "order:named", "replaced", {}, at="1d", name="turn")
            self._record(connection, "order:named", "named", at="1d", name="turn")

    def use_other_new_features(self):
        with self.relay.begin(engine) as connection:
            self._record(connection, "sale:1", "risky")
            self.relay.block(connection, "blocked in a transaction")

    def replay(self):
        """End all backoffs, and replay all dead letters. Returns the number of dead letters."""
        with self._operator() as relay:
            relay.retries.retry(DeadLetterFilter())
            return relay.consumer_dead_letters.replay(DeadLetterFilter())

    def republish_sales(self):
        """Returns the number of republished events. A marker follows them."""
        with self._operator() as relay:
            since = datetime.now(UTC) - timedelta(hours=1)
            result = relay.republish(since, stream="sale", include_trimmed=True)
        with self.relay.begin(engine) as connection:
            self._record(connection, "sale:1", "marker")
        return result.restored

    def _operator(self):
        return Relay(os.environ["ADMIN_URL"], STREAMS, worker=False, redis_timeout=10)

    def _restock(self, session, event):
        """Fail unless replayed. A replay then keeps its transaction open until the test lets its number through."""
        if not event.replayed:
            raise TimeoutError("the warehouse does not answer")
        note(session, event, event.type)
        while event.sequence > session.scalar(text("SELECT last_sequence FROM gate")):
            if self._stopping.wait(0.05):
                raise RetryLater(after=0.1)

    def _record_until_stopped(self):
        for number in itertools.count():
            channel = f"order:{number % 5}"
            with self.relay.begin(engine) as connection:
                self._record(connection, channel, "paid")
            if number % 4 == 0:
                with self.relay.begin(engine) as connection:
                    self._record(connection, channel, "timer", at=timedelta(seconds=0.5))
                    self._record(connection, f"transfer:{number % 5}", "transferred")
                    canceled = self.relay.record(connection, channel, "canceled", {}, at=timedelta(days=1))
                with self.relay.begin(engine) as connection:
                    assert self.relay.cancel(connection, canceled.event_id)
            if self._stopping.wait(0.03):
                return

    def _record(self, connection, channel, event_type, **options):
        event = self.relay.record(connection, channel, event_type, {}, **options)
        connection.execute(text("INSERT INTO sent VALUES (:id)"), {"id": str(event.event_id)})


async def main():
    RecurringStore.read = read_at_the_tests_time
    shop = Shop()
    print("ready", zzol_relay.__file__, flush=True)
    while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
        command = getattr(shop, name)
        result = await (command() if inspect.iscoroutinefunction(command) else asyncio.to_thread(command))
        print(name, msgspec.json.encode(result).decode(), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
