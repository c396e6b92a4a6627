"""Django's synchronous test runner gives the same outcomes as a worker, except where the table says otherwise."""

import time

import pytest

from tests.consumers.contract.differences import FAILURES_REACH_THE_TEST, NO_LIMITS, NO_ON_SUCCESS
from tests.consumers.contract.kinds import DJANGO_TASK, IN_DJANGO_TESTS
from tests.consumers.contract.service import OK
from tests.consumers.contract.ways import FIRST
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from zzol_relay import GiveUp, RejectedError, RetryLater
from zzol_relay.django.testing import run_consumers

pytestmark = [
    pytest.mark.extended,
    pytest.mark.regular,
    pytest.mark.usefixtures("effects"),
    pytest.mark.parametrize(("kind", "way"), [pytest.param(kind, FIRST, id=kind.name) for kind in IN_DJANGO_TESTS]),
    ON_ONE_DATABASE,
]

REFUSAL = GiveUp("the account is closed")
ANSWERS = {
    "paid": OK,
    "invalid": RejectedError("no such account"),
    "closed": REFUSAL,
    "bug": ValueError("a bug"),
    "later": RetryLater(after="1m"),
    "refund_fails": REFUSAL,
    "on_success_gives_up": OK,
    "on_success_rejects": OK,
}


def switch_to_the_runner(job, **options):
    job.stop()
    execute(job.engine, "DELETE FROM zzol_outbox_event")
    job.kind = IN_DJANGO_TESTS[job.kind]
    job.add_worker(**options)


@pytest.mark.parametrize("compensates", [True, None])
def test_each_answer_has_the_same_outcome(job, effects, compensates):
    options = {} if job.differs(NO_ON_SUCCESS) else {"on_success": job.pay}
    if compensates:
        options |= {"on_give_up": job.refund, "compensates": True}
    job.start(*ANSWERS, attempts=2, **options)
    job.service.answer(**ANSWERS)
    job.pay.answer(on_success_gives_up=REFUSAL, on_success_rejects=RejectedError("too late"))
    job.refund.answer(refund_fails=ValueError("the wallet is down"))
    job.begin()
    of_worker = job.settle()
    committed = {name: effects.of(name) for name in ("paid", "refunded")}
    execute(job.engine, "DELETE FROM effect")

    switch_to_the_runner(job)
    assert job.differs(FAILURES_REACH_THE_TEST)
    for key, state in of_worker.items():
        job.service.forget_calls()
        job.send(key)
        if state in ("waiting", "dead letter"):
            for _ in range(2):
                with pytest.raises((ValueError, RetryLater, GiveUp, RejectedError)):
                    run_consumers()
            execute(job.engine, "DELETE FROM zzol_outbox_event")
        else:
            assert [run_consumers(), run_consumers()] == [1, 0]
            assert (job.states()[key], job.service.calls) == (state, [key])
    assert {name: effects.of(name) for name in committed} == committed


def test_no_call_follows_a_refund_that_has_begun(job, effects):
    is_task = job.kind is DJANGO_TASK
    job.start(on_give_up=job.refund, compensates=True)
    switch_to_the_runner(job)
    job.service.answer(A=[REFUSAL, OK])
    job.refund.answer(A=[RetryLater(after=1), OK])
    job.send("A")
    with pytest.raises(RetryLater):
        run_consumers()
    run_consumers()
    assert (job.states()["A"], job.service.calls, effects.of("refunded")) == ("refunded", ["A"], [1])
    if is_task:
        job.restart(on_success=job.pay)
        job.service.answer(B=[OK, REFUSAL])
        job.pay.answer(B=[ValueError("a bug"), OK])
        job.send("B")
        with pytest.raises(ValueError, match="a bug"):
            run_consumers()
        run_consumers()
        assert (job.states()["B"], effects.of("refunded"), effects.of("paid")) == ("applied", [1], [1])


def test_calls_run_in_order_and_without_limits(job):
    limits = {"rate": "1/h", "timeout": 0.001} if job.kind is DJANGO_TASK else {}
    job.start()
    switch_to_the_runner(job, concurrency=4, **limits)
    assert job.differs(NO_LIMITS)
    job.service.answer(lambda: time.sleep(0.01))
    for key in "ABA":
        job.send(key)
    assert run_consumers() == 3
    assert (job.service.calls, job.service.peak) == (["A", "B", "A"], 1)
