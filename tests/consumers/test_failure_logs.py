"""The log names each event that fails, and does not repeat its traceback."""

import functools
import logging
import sys
import traceback
import uuid

import pytest
from sqlalchemy import text

from tests.support.consumers import add_entry, group_is_done
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay.base.log import Message, get_logger
from zzol_relay.base.reporting.repeated_tracebacks import RepeatedTracebacks
from zzol_relay.base.reporting.tracebacks import redacting_exc_info
from zzol_relay.cli.logs import JsonFormatter, TextFormatter


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_each_failure_has_one_line_and_each_cause_one_traceback(start_consumer, redis_client, caplog, monkeypatch):
    monkeypatch.setattr("zzol_relay.base.reporting.repeated_tracebacks._INTERVAL_SECONDS", 3600)

    def handler(session, event):
        if event.key == "A":
            raise LookupError("no such game")
        raise LookupError(f"no wallet for {event.data} in game {event.key}")

    ids = {key: str(uuid.uuid4()) for key in "ABCDE"}
    for key, id_ in ids.items():
        add_entry(redis_client, key, b'"secret"', id=id_)
    start_consumer(handler, max_attempts=2, consumer_lease=60.0)
    wait_until(lambda: group_is_done(redis_client))
    for message in ("handling an entry failed", "entry is a dead letter"):
        records = [record for record in caplog.records if record.getMessage().startswith(message)]
        assert {record.channel: record.event_id for record in records} == {f"orders:{key}": ids[key] for key in ids}
        assert [record.exc_info[0] for record in records] == [LookupError] * 5, "error trackers need the exception"
        for formatter in (TextFormatter(), JsonFormatter(), logging.Formatter()):
            assert sum("Traceback" in formatter.format(record) for record in records) == 2
        single_lines = [line for line in map(TextFormatter().format, records) if "\n" not in line]
        assert ["LookupError: no wallet for <data> in game" in line for line in single_lines] == [True] * 3


def test_a_traceback_is_printed_again_after_a_minute_and_memory_is_bounded():
    now = 0.0
    repeats = RepeatedTracebacks(lambda: now)

    def is_printed(consumer="billing", cause=None):
        error = ValueError()
        error.__cause__ = cause
        message = Message("failed", {"consumer": consumer})
        record = logging.makeLogRecord({"msg": message, "exc_info": (ValueError, error, None)})
        assert repeats.filter(record)
        return record.exc_text is None

    assert [is_printed(), is_printed(), is_printed(cause=KeyError())] == [True, False, True]
    now = 60.0
    assert [is_printed(), is_printed()] == [True, False]
    assert all(is_printed(str(number)) for number in range(2000))
    assert len(repeats._printed_at) <= 1000


def test_a_formatter_that_redacts_exceptions_also_gets_the_repeats(caplog, monkeypatch):
    class Redacting(logging.Formatter):
        def formatException(self, exc_info):
            return super().formatException(exc_info).replace("secret", "***")

    logger = get_logger("redacted").logger
    monkeypatch.setattr(logger, "filters", [*logger.filters, RepeatedTracebacks(lambda: 0.0)])
    monkeypatch.setattr(logger, "handlers", [logging.StreamHandler()])
    logger.handlers[0].setFormatter(Redacting())
    for _ in range(2):
        logger.error(Message("failed", {}), exc_info=ValueError("secret"))
    assert [record.exc_text for record in caplog.records] == ["ValueError: ***"] * 2


@ON_ONE_DATABASE
@pytest.mark.usefixtures("relay_tables")
def test_the_applications_log_handlers_print_no_event_data(start_consumer, redis_client, caplog):
    def handler(session, event):
        if event.key == "A":
            raise LookupError(f"no wallet for {event.data}")
        session.execute(text("SELECT (SELECT :card UNION SELECT 'second row')"), {"card": event.data.upper()})

    for key in "AB":
        add_entry(redis_client, key, b'"visa-4242"')
    start_consumer(handler, max_attempts=1, consumer_lease=60.0)
    wait_until(lambda: caplog.text.count("entry is a dead letter") == 2)
    assert "visa-4242" not in caplog.text.lower()
    assert "in handler\n" in caplog.text
    assert "LookupError: no wallet for <data>" in caplog.text
    originals = [str(record.exc_info[1]) for record in caplog.records if record.exc_info]
    assert "no wallet for visa-4242" in originals, "error trackers need the exception"


def test_logging_works_even_if_redaction_fails(caplog):
    get_logger("unredactable").error("failed", exc_info=redacting_exc_info(ValueError("secret"), [object()]))
    assert "ValueError" in caplog.text
    assert "secret" not in caplog.text


def test_a_record_factory_may_set_the_same_field(caplog, monkeypatch):
    def factory(*args, **kwargs):
        record = logging.LogRecord(*args, **kwargs)
        record.event_id = "theirs"
        return record

    monkeypatch.setattr(logging, "_logRecordFactory", factory)
    get_logger("fields").error("failed", extra={"event_id": "ours", "channel": "room:A"})
    (record,) = (each for each in caplog.records if each.name == "fields")
    assert record.getMessage() == "failed event_id=ours channel=room:A"
    assert (record.event_id, record.channel, record.pathname) == ("theirs", "room:A", __file__)


@pytest.mark.parametrize("factory", [logging.LogRecord, functools.partial(logging.LogRecord)], ids=["default", "own"])
def test_a_handler_that_walks_the_stack_finds_the_module_that_logs(factory, monkeypatch):
    """Handlers that forward to loguru do that, and its filters use the module's name."""
    callers = []

    class Forwarding(logging.Handler):
        def emit(self, record):
            frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
            caller = next(frame for frame in frames if frame.f_code.co_filename != logging.__file__)
            callers.append((caller.f_globals["__name__"], record.channel))

    monkeypatch.setattr(logging, "_logRecordFactory", factory)
    log = get_logger("forwarded")
    monkeypatch.setattr(log.logger, "handlers", [Forwarding()])
    log.error("failed", extra={"channel": "room:A"})
    assert callers == [(__name__, "room:A")]
