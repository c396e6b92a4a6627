"""The advice for a task's retries and dead letters follows from what its calls have stored."""

from tests.support.consumers import order, record
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, GiveUp, RetryLater
from zzol_relay.app.internals import process_of
from zzol_relay.operations.advice import Advisor


def test_a_retry_or_replay_of_a_begun_refund_makes_no_call(engine, service, start_task):
    def refund(session, event, error):
        raise RetryLater("the wallet is closed", after=3600) if event.data == 1 else TimeoutError("slow")

    service.errors = {1: [GiveUp("no")], 2: [GiveUp("no")], 3: [RetryLater("later", after=3600)], 4: [TimeoutError()]}
    relay = start_task(max_attempts=1, on_give_up=refund, compensates=True)
    record(relay, engine, [order(key, number) for number, key in enumerate("ABCD", 1)])
    wait_until(lambda: (relay.retries.count(), relay.consumer_dead_letters.count()) == (2, 2))
    relay.beat()
    advisor = Advisor(process_of(relay).database, relay.settings)
    for letters, action in ((relay.retries, "retry"), (relay.consumer_dead_letters, "replay")):
        notes = " ".join(advisor.outlook(letters.store, action, DeadLetterFilter()).notes)
        assert f"For 1 event, a {action} makes no call, and runs only the refund" in notes
        assert f"For 1 event, a {action} makes the call again" in notes
