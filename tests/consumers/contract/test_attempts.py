"""What uses an attempt, and what operators learn about a failed one."""

import concurrent.futures
import email.utils
import logging
from collections import Counter
from datetime import UTC, datetime, timedelta

import pymysql
import pytest
from sqlalchemy import exc

from tests.consumers.contract.cases import every_case
from tests.consumers.contract.differences import (
    FREE_OUTAGES,
    NO_SUSPECTS,
    ONE_ATTEMPT,
    REPEATS_UNRECORDED,
    STATUS_CODES,
)
from tests.consumers.contract.faults import RefusedRecords
from tests.consumers.contract.job import BACKOFF
from tests.consumers.contract.kinds import URL_KEY
from tests.consumers.contract.service import OK, Hang
from tests.consumers.contract.ways import FIRST
from tests.support.consumers import KEY, group_info
from tests.support.waiting import wait_until
from zzol_relay import BrokerUnavailableError, GiveUp, PausedError, RejectedError, RetryLater

pytestmark = pytest.mark.regular

BUGS = {
    "bug": ValueError("a bug"),
    "timeout": TimeoutError("the bank is slow"),
    "canceled_future": concurrent.futures.CancelledError(),
    "group_with_a_bug": ExceptionGroup("calls", [RetryLater(after=0), ValueError("a bug")]),
}
OUTAGES = {
    "database_down": exc.OperationalError("INSERT", None, pymysql.OperationalError(2003, "Can't connect")),
    "missing_table": exc.ProgrammingError("INSERT", None, pymysql.ProgrammingError(1146, "Table doesn't exist")),
    "deadlock": exc.OperationalError("INSERT", None, pymysql.OperationalError(1213, "Deadlock found")),
    "pool_timeout": exc.TimeoutError("QueuePool limit reached"),
    "redis_down": BrokerUnavailableError("Redis is unavailable"),
    "paused_stream": PausedError("feed"),
    "group_of_outages": ExceptionGroup("calls", [BrokerUnavailableError("Redis is unavailable")]),
}
DELAY = timedelta(seconds=50)
"""Less than the minute at which a webhook caps ``Retry-After``."""


def assert_each_uses_an_attempt(job, errors):
    job.start(*errors, attempts=2)
    job.service.answer(**errors)
    job.begin()
    attempts = 1
    if not job.differs(ONE_ATTEMPT):
        assert job.settle() == dict.fromkeys(errors, "waiting")
        assert all(retry.next_at - retry.last_at >= BACKOFF / 2 for retry in job.retries().values())
        job.try_again(*errors)
        attempts = 2
    assert job.settle() == dict.fromkeys(errors, "dead letter")
    assert Counter(job.service.calls) == dict.fromkeys(errors, attempts)


@every_case(quick="django_task-first")
def test_an_error_uses_an_attempt_and_the_backoff(job):
    assert_each_uses_an_attempt(job, BUGS)


@every_case(quick="task-retry")
def test_so_does_an_error_that_looks_like_an_outage(job):
    if not job.differs(FREE_OUTAGES):
        assert_each_uses_an_attempt(job, OUTAGES)
        return
    job.start(*OUTAGES, attempts=1)
    job.service.answer(**{key: [error, OK] for key, error in OUTAGES.items()})
    job.begin()
    assert job.settle() == dict.fromkeys(OUTAGES, "applied")


def assert_each_waits_without_an_attempt(job, answers):
    job.start(*answers, attempts=1)
    job.service.answer(**answers)
    job.begin()
    assert job.settle() == dict.fromkeys(answers, "waiting")
    assert all(DELAY / 2 < retry.next_at - retry.last_at <= DELAY for retry in job.retries().values())
    assert Counter(job.service.calls) == dict.fromkeys(answers, 1)
    job.service.answer(OK)
    job.try_again(*answers)
    assert job.settle() == dict.fromkeys(answers, "applied")


@every_case(quick="async_consumer-retry")
def test_retry_later_waits_and_uses_no_attempt(job):
    later = RetryLater("the bank is closed", after=DELAY)
    answers = {
        "alone": later,
        "grouped": ExceptionGroup("calls", [RetryLater(after=0), ExceptionGroup("inner", [later])]),
    }
    if job.differs(STATUS_CODES):
        answers = {"status": (503, {"Retry-After": str(DELAY.seconds)})}
    assert_each_waits_without_an_attempt(job, answers)


@every_case()
def test_retry_later_accepts_a_date(job):
    def header():
        return email.utils.format_datetime(datetime.now(UTC) + DELAY - timedelta(seconds=1), usegmt=True)

    def with_header():
        raise RetryLater(after=header())

    def with_datetime():
        raise RetryLater(after=datetime.now(UTC) + DELAY)

    answers = {"header": with_header, "datetime": with_datetime}
    if job.differs(STATUS_CODES):
        answers = {"status": lambda: (503, {"Retry-After": header()})}
    assert_each_waits_without_an_attempt(job, answers)


@every_case(unless=[STATUS_CODES], quick="flask_consumer-first")
def test_give_up_and_rejected_error_end_the_attempts(job):
    job.start("closed", "invalid", attempts=3)
    job.service.answer(closed=GiveUp("the account is closed"), invalid=RejectedError("no such account"))
    job.begin()
    assert job.settle() == {"closed": "dead letter", "invalid": "rejected"}
    assert sorted(job.service.calls) == ["closed", "invalid"]
    assert (list(job.letters()), job.retries()) == (["closed"], {})


@every_case()
def test_an_error_of_the_relays_own_record_uses_no_attempt(job):
    refused = RefusedRecords(job.engine, count=2)
    job.start(attempts=1)
    assert job.run() == "applied"
    assert refused.count() == 2
    assert job.service.calls == ["A"] or job.differs(REPEATS_UNRECORDED)


@every_case(quick="consumer-restart")
def test_failures_and_graceful_restarts_make_no_event_a_suspect(job):
    job.start("A", "B", "C", concurrency=4)
    job.service.answer(hang := Hang())
    job.begin()
    wait_until(lambda: job.service.running == 3)
    hang.end()
    assert set(job.settle().values()) == {"applied"}


@every_case(ways=[FIRST])
def test_crashes_make_events_suspects_that_run_one_at_a_time(job, redis_client):
    job.start("A", "B", "C", attempts=5, concurrency=4)
    wait_until(lambda: group_info(redis_client))
    job.stop()
    job.begin()
    ((_, entries),) = redis_client.xreadgroup("billing", "crashed", {KEY: ">"})
    redis_client.xclaim(KEY, "billing", "crashed", 0, [id_ for id_, _ in entries], retrycount=2, justid=True)
    job.service.answer(hang := Hang(), new=OK)
    job.restart()
    expected = 3 if job.differs(NO_SUSPECTS) else 1
    wait_until(lambda: job.service.running == expected)
    job.send("new")
    assert job.settle("new") == {"new": "applied"}
    assert job.service.running == expected
    hang.end()
    assert set(job.settle().values()) == {"applied"}


@every_case(quick="webhook-replay")
def test_each_failed_attempt_is_logged_once(job, caplog):
    job.start(attempts=2)
    job.service.answer(LookupError("no such account"))
    job.run()
    job.run_again()
    job.stop()
    records = [each for each in caplog.records if getattr(each, "event_id", None) == str(job.event_ids["A"])]
    records = [each for each in records if each.levelno >= logging.WARNING]
    assert len(records) == job.way.failures + 2
    assert all(each.channel == "orders:A" and each.exc_info for each in records)


@every_case(quick="flask_task-first")
def test_the_stored_traceback_has_the_applications_own_line(job):
    def look_up_the_account():
        raise LookupError("no such account")

    def call_the_bank():
        # asyncio replaces this exception when it passes from a thread to the event loop.
        raise TimeoutError("the bank is slow")

    answers = {"look_up_the_account": look_up_the_account, "call_the_bank": call_the_bank}
    job.start(*answers)
    job.service.answer(**answers)
    job.begin()
    job.settle()
    for key, function in answers.items():
        failure = job.failure(key)
        if job.differs(STATUS_CODES):
            assert "HTTP 500" in failure.last_error
        else:
            assert f"in {function.__name__}" in failure.traceback
            assert "test_attempts.py" in failure.location


@every_case()
def test_an_error_shows_only_the_scheme_and_host_of_a_url(job, caplog):
    errors = {
        "requests": OSError(f"503 Server Error for url: https://chat.example/hooks/{URL_KEY}/send"),
        "urllib3": OSError(f"HTTPSConnectionPool(host='chat.example'): Max retries exceeded with url: /{URL_KEY}"),
    }
    job.start(*errors)
    job.service.answer(**errors)
    job.begin()
    job.settle()
    job.stop()
    host = "127.0.0.1" if job.differs(STATUS_CODES) else "chat.example"
    for key in errors:
        assert host in job.letters()[key].last_error
        assert URL_KEY not in f"{job.letters()[key]} {job.failure(key)}"
    assert URL_KEY not in caplog.text
