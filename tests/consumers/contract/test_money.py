"""With ``compensates=True``, nothing pays and refunds the same event, and no letter invites an operator to."""

import pytest

from tests.consumers.contract.cases import every_case
from tests.consumers.contract.differences import (
    NO_ON_SUCCESS,
    NO_REFUNDS,
    REFUNDS_AFTER_LAST_ATTEMPT,
    REPLAY_NEVER_REFUNDS,
)
from tests.consumers.contract.faults import RefusedRecords
from tests.consumers.contract.service import OK
from tests.support.waiting import wait_until
from zzol_relay import GiveUp, RetryLater

pytestmark = [pytest.mark.regular, pytest.mark.usefixtures("effects")]

REFUSAL = GiveUp("the account is closed")


def start(job, **options):
    job.start(on_give_up=job.refund, compensates=True, **options)


@every_case(unless=[NO_REFUNDS], quick="task-replay")
def test_give_up_refunds_once_and_for_good(job, effects):
    start(job, attempts=3)
    job.service.answer(REFUSAL)
    if job.way.is_replay and job.differs(REPLAY_NEVER_REFUNDS):
        assert (job.run(), job.refund.calls) == ("dead letter", [])
        return
    assert job.run() == "refunded"
    job.service.answer(OK)
    job.republish()
    job.wait_until_idle()
    assert (job.service.calls, effects.of("refunded")) == (["A"], [1])
    assert (job.letters(), job.retries()) == ({}, {})


@every_case(unless=[NO_REFUNDS])
def test_running_out_of_attempts_does_not_refund(job, effects):
    start(job, attempts=1)
    job.service.answer(TimeoutError("the bank may have paid"))
    if job.differs(REFUNDS_AFTER_LAST_ATTEMPT) and not job.way.is_replay:
        assert (job.run(), effects.of("refunded")) == ("refunded", [1])
    else:
        assert (job.run(), job.refund.calls) == ("dead letter", [])


def assert_nothing_refunds(job):
    """Neither the next attempt, nor a replay, nor a republished copy."""
    job.service.answer(REFUSAL)
    job.restart()
    if job.state() == "waiting":
        job.try_again("A")
    assert job.state() == "dead letter"
    assert job.run_again() == "dead letter"
    job.republish()
    job.wait_until_idle()
    assert (job.state(), job.refund.calls) == ("dead letter", [])


@every_case(unless=[NO_ON_SUCCESS], quick="async_task-first")
@pytest.mark.parametrize("attempts", [1, pytest.param(2, marks=pytest.mark.release)])
def test_nothing_refunds_a_call_whose_on_success_has_failed(job, attempts):
    start(job, attempts=attempts, on_success=job.pay)
    job.pay.answer(REFUSAL)
    assert job.run() in ("waiting", "dead letter")
    assert job.pay.calls == ["A"]
    assert_nothing_refunds(job)


@every_case(unless=[NO_ON_SUCCESS])
def test_nothing_refunds_a_call_whose_record_has_failed(job):
    refused = RefusedRecords(job.engine, count=1000)
    start(job, attempts=2)
    job.begin()
    wait_until(lambda: refused.count() >= 2)
    job.stop()
    refused.end()
    assert job.service.calls == ["A"]
    assert_nothing_refunds(job)


@every_case(unless=[NO_REFUNDS])
def test_no_call_follows_a_refund_that_was_interrupted(job, effects):
    start(job, attempts=3)
    job.service.answer(A=[REFUSAL, OK])
    job.refund.answer(RetryLater("the wallet is slow", after="1m"))
    if job.way.is_replay and job.differs(REPLAY_NEVER_REFUNDS):
        assert (job.run(), job.refund.calls) == ("dead letter", [])
        return
    assert job.run() == "waiting"
    job.stop()
    job.refund.answer(OK)
    job.restart()
    # A restart ends the wait for RetryLater.
    wait_until(lambda: job.state() != "waiting")
    assert (job.state(), job.service.calls, effects.of("refunded")) == ("refunded", ["A"], [1])


@every_case(unless=[NO_REFUNDS], quick="task-first")
def test_a_replay_repeats_a_failed_refund_but_never_the_call(job, effects):
    start(job, attempts=3)
    job.service.answer(A=[REFUSAL, OK])
    job.refund.answer(TimeoutError("the wallet may have refunded"))
    assert job.run() == "dead letter"
    if job.differs(REPLAY_NEVER_REFUNDS):
        assert (job.run_again(), effects.of("refunded")) == ("applied", [])
        return
    assert job.refund.calls == ["A"]
    assert job.run_again() == "dead letter"
    assert job.refund.calls == ["A", "A"]
    job.restart()
    job.republish()
    job.wait_until_idle()
    assert (job.service.calls, effects.of("refunded")) == (["A"], [])
    job.refund.answer(OK)
    assert job.run_again() == "refunded"
    assert (job.service.calls, effects.of("refunded"), job.letters()) == (["A"], [1], {})


@every_case(quick="django_consumer-first")
def test_an_event_that_is_applied_closes_its_open_letter(job):
    job.start(attempts=1)
    job.service.answer(ValueError("the bank is closed"))
    assert job.run() == "dead letter"
    job.service.forget_calls()
    if job.way.is_replay:
        job.service.answer(OK)
        job.begin()
    else:
        # Operators can't see the retries of a republished copy, so let them fall due by themselves.
        job.restart(max_attempts=20, retry_delay=0.1)
        job.service.answer(ValueError("the bank is still closed") if job.way.failures else OK)
        job.republish()
        wait_until(lambda: len(job.service.calls) >= job.way.failures)
        if job.way.restarts:
            job.restart(max_attempts=20, retry_delay=0.1)
        job.service.answer(OK)
    wait_until(lambda: job.state() == "applied")
    job.stop()
    assert (job.letters(), job.retries()) == ({}, {})
