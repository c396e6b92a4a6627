"""What ``timeout`` does to a call that takes too long."""

import logging
import traceback

import pytest

from tests.consumers.contract.cases import every_case
from tests.consumers.contract.differences import LATE_RETURN_FAILS, NO_TIMEOUT, OVERDUE_CALLS, STATUS_CODES
from tests.consumers.contract.service import Hang
from tests.support.waiting import wait_until

pytestmark = pytest.mark.regular

TIMEOUT = 0.3


@every_case(unless=[NO_TIMEOUT, OVERDUE_CALLS], quick="async_task-first")
def test_a_timeout_cancels_the_call_and_uses_an_attempt(job):
    job.start(attempts=1, timeout=TIMEOUT)
    job.service.answer(Hang())
    assert job.run() == "dead letter"
    assert job.service.calls == ["A"]
    assert f"{TIMEOUT} s" in job.letters()["A"].last_error
    if not job.differs(STATUS_CODES):
        assert job.failure("A").location.endswith(" in await_the_bank")
        assert not job.service.running


@every_case(unless=[NO_TIMEOUT, OVERDUE_CALLS], slow=True)
def test_a_call_that_catches_the_cancellation_is_canceled_again(job):
    job.start(attempts=1, timeout=TIMEOUT)
    job.service.answer(Hang(cancellations=2))
    assert job.run() == "dead letter"
    assert job.service.calls == ["A"]


@every_case(unless=[NO_TIMEOUT])
def test_a_call_that_returns_after_its_timeout_has_succeeded(job):
    job.start(attempts=1, timeout=TIMEOUT)
    job.service.answer(Hang(seconds=3 * TIMEOUT, returns=True))
    assert job.run() == ("dead letter" if job.differs(LATE_RETURN_FAILS) else "applied")
    assert job.service.calls == ["A"]


@every_case(only=OVERDUE_CALLS, slow=True)
def test_an_overdue_def_call_is_reported_and_keeps_its_slot(job, caplog):
    def reports():
        warnings = [each for each in caplog.records if each.levelno >= logging.WARNING and each.exc_info]
        return [each for each in warnings if "in wait_for_the_bank" in "".join(traceback.format_tb(each.exc_info[2]))]

    def status_shows_it():
        return any("exceeded its timeout" in each for each in job.findings())

    job.start(attempts=1, timeout=TIMEOUT, concurrency=1)
    job.service.answer(A=(hang := Hang()))
    job.begin()
    wait_until(reports)
    job.send("B")
    wait_until(status_shows_it)
    assert (job.service.calls, job.states()) == (["A"], {})

    hang.end()
    assert job.settle("A", "B") == {"A": "applied", "B": "applied"}
    assert (job.service.calls, len(reports())) == (["A", "B"], 1)
    wait_until(lambda: not status_shows_it())
