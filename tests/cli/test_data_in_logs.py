"""The log of a worker, and the manual's lines for Sentry, show where a handler failed, but not the event's data."""

import json
import logging
import re
import signal

import pytest

from tests.support.cli import WORKER
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.pages import Page
from tests.support.waiting import until, wait_until
from zzol_relay import Stream, migrate
from zzol_relay.base.log import get_logger
from zzol_relay.cli.logs import JsonFormatter, TextFormatter

TOKEN = "tok_4111111111111111"
MAIL = "Ann@example.org"
SECRETS = re.compile("4111111111|ann@example", re.IGNORECASE)
KINDS = ("pydantic", "duplicate", "quoted", "chained", "group", "note")

TRANSPORT = """
import functools, json, sentry_sdk
from sentry_sdk.transport import Transport

class ToFile(Transport):
    def capture_envelope(self, envelope):
        with open("sentry.jsonl", "a") as file:
            for item in envelope.items:
                file.write(json.dumps([item.type, item.get_bytes().decode()]) + "\\n")

sentry_sdk.init = functools.partial(sentry_sdk.init, transport=ToFile())
"""
APPLICATION = """
import os, pydantic
from sqlalchemy import create_engine, text
from zzol_relay import Relay, Stream

engine = create_engine(os.environ["DATABASE_URL"])
relay = Relay(engine, [Stream(name="room", groups=True)], redis_url=os.environ["REDIS_URL"], max_attempts=2,
              retry_delay=0.01)

class Order(pydantic.BaseModel):
    token: int

@relay.consumer("billing", stream="room")
def handle(session, event):
    token = event.data["token"]
    if event.type == "pydantic":
        Order(**event.data)
    if event.type == "duplicate":
        session.execute(text("INSERT INTO player VALUES (:mail)"), {"mail": event.data["mail"].lower()})
    if event.type == "quoted":
        int(token)
    if event.type == "chained":
        try:
            {}[token]
        except KeyError as error:
            raise LookupError("no such player") from error
    if event.type == "group":
        raise ExceptionGroup("two tasks failed", [ValueError(token), KeyError(event.data["mail"])])
    error = RuntimeError("with a note")
    error.add_note(token)
    raise error
"""


@pytest.fixture
def fail_in_a_worker(tmp_path, engine, make_relay, child_env, run_child):
    """``fail_in_a_worker(first_lines, *options)`` lets each kind of event fail, and one replay. Returns the log."""
    migrate(engine)
    execute(engine, "CREATE TABLE player (mail VARCHAR(50) PRIMARY KEY)")
    execute(engine, "INSERT INTO player VALUES (:mail)", mail=MAIL.lower())
    producer = make_relay(engine, [Stream(name="room", groups=True)], start=False, mode="polling")
    with producer.begin(engine) as connection:
        for kind in KINDS:
            producer.record(connection, f"room:{kind}", kind, {"token": TOKEN, "mail": MAIL})

    def run(first_lines, *options):
        (tmp_path / "shop.py").write_text(first_lines + APPLICATION)
        script = f"    import os; os.chdir({str(tmp_path)!r}){WORKER}"
        child = run_child(script, *options, "worker", "shop:relay", **child_env)
        wait_until(lambda: len(column(engine, "SELECT id FROM zzol_inbox_dead_letter")) == len(KINDS), timeout=60)
        quoted = column(engine, "SELECT id FROM zzol_inbox_dead_letter WHERE event_type = 'quoted'")
        producer.consumer_dead_letters.replay(quoted)
        wait_until(lambda: any("replaying a dead letter failed" in line for line in child.lines), timeout=60)
        child.kill(signal.SIGTERM)
        return "\n".join(child.output())

    return run


def sent_to_sentry(folder, kind=None):
    file = folder / "sentry.jsonl"
    items = [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []
    return [payload for its_kind, payload in items if kind in (None, its_kind)]


@pytest.mark.release
def test_a_worker_prints_errors_as_the_dead_letters_have_them(fail_in_a_worker, engine, tmp_path):
    log = fail_in_a_worker(f"{TRANSPORT}sentry_sdk.init()\n")
    assert not SECRETS.search(log), log
    for error in column(engine, "SELECT last_error FROM zzol_inbox_dead_letter"):
        assert not SECRETS.search(error)
        assert error in log
    assert "Duplicate entry '<data>' for key" in log
    assert "KeyError: '<data>'\n\nThe above exception was the direct cause" in log
    assert "  | ValueError: <data>\n  | KeyError: '<data>'" in log
    assert "Order(**event.data)" in log
    assert len(sent_to_sentry(tmp_path, "event")) == len(KINDS)
    assert not [each for each in sent_to_sentry(tmp_path) if SECRETS.search(each)]


@pytest.mark.release
@ON_ONE_DATABASE
def test_the_manual_sends_each_dead_letter_to_sentry_without_its_data(fail_in_a_worker, tmp_path):
    log = fail_in_a_worker(TRANSPORT + Page("reference/special-setups.md").programs["tracking.py"], "--log-json")
    assert not SECRETS.search(log), log
    assert not [each for each in sent_to_sentry(tmp_path) if SECRETS.search(each)]
    events = [json.loads(each) for each in sent_to_sentry(tmp_path, "event")]
    assert [event["extra"]["consumer"] for event in events] == ["billing"] * len(KINDS)
    errors = [event["exception"]["values"][-1] for event in events]
    kinds = {"ValidationError", "IntegrityError", "ValueError", "LookupError", "ExceptionGroup", "RuntimeError"}
    assert {error["type"] for error in errors} == kinds
    assert all("handle" in [frame["function"] for frame in error["stacktrace"]["frames"]] for error in errors)


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
async def test_errors_of_listeners_and_projections(engine, make_relay, caplog):
    relay = make_relay(engine, start=False, worker=False)

    def listener(stream, entries):
        int(entries[0].json()["token"])

    def apply(state, entry):
        int(entry.json()["token"])

    projection = relay.projection("p", stream="room", state=int, apply=apply)
    async with relay, relay.subscribe("room", listener), projection:
        await relay.publish("room:A", "paid", {"token": TOKEN})
        await until(lambda: len([record for record in caplog.records if record.exc_info]) == 2)
    for record in (record for record in caplog.records if record.exc_info):
        assert TOKEN in str(record.exc_info[1]), "error trackers get the exception as it is"
        for formatter in (TextFormatter(), JsonFormatter()):
            assert "with base 10: '<data>'" in formatter.format(record)


def printed(log, error, caplog):
    log.error("it failed", exc_info=error)
    return TextFormatter().format(caplog.records[-1])


def test_only_our_own_records_lose_the_further_lines_of_a_message(caplog):
    error = ValueError(f"first line\n{TOKEN}")
    assert printed(get_logger("zzol_relay.hub"), error, caplog).endswith("\nValueError: first line")
    assert printed(logging.getLogger("zzol_relay_of_mine"), error, caplog).endswith(TOKEN)


def test_a_traceback_ends_if_errors_form_a_circle_or_a_crowd(caplog):
    first, second = ValueError("first"), ValueError("second")
    first.__context__, second.__context__ = second, first
    assert printed(get_logger("zzol_relay.hub"), first, caplog).count("ValueError") == 2
    crowd = ExceptionGroup("many", [ValueError(number) for number in range(1000)])
    assert 10 < printed(get_logger("zzol_relay.hub"), crowd, caplog).count("ValueError") < 20
