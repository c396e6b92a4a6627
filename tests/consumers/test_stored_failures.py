"""A failure can be stored whatever its text is, and a restart during its backoff costs no attempt."""

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from tests.support.consumers import add_numbers, group_is_done, inbox, pending
from tests.support.databases import ON_MYSQLDB_TOO, ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, RejectedError, RetryLater
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerFailed, EntriesTakenOver

pytestmark = pytest.mark.usefixtures("relay_tables")

TEXT = "no \N{PILE OF POO} für 한글 \x81\x00 100%"


@ON_MYSQLDB_TOO
@pytest.mark.parametrize("charset", ["utf8", "latin1"])
def test_an_error_is_stored_whole_in_any_character_set(
    charset, engine, make_engine, start_consumer, redis_client, caplog
):
    # pytest formats the original exception, and xdist cannot send a report with a lone surrogate.
    caplog.set_level("CRITICAL", "zzol_relay.consumer")
    calls = []

    def handler(session, event):
        calls.append(event.data)
        raise (RejectedError if event.data == 2 or event.replayed else ValueError)(f"{TEXT}\ud800")

    add_numbers(redis_client, "A", [1, 2])
    relay = start_consumer(handler, on=make_engine(engine.url.update_query_dict({"charset": charset})), max_attempts=2)
    wait_until(lambda: group_is_done(redis_client) or len(calls) > 3)
    assert calls == [1, 1, 2]
    assert relay.consumer_dead_letters.list()[0].last_error == f"ValueError: {TEXT}?"
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    wait_until(lambda: column(engine, "SELECT reason FROM zzol_inbox_event") == 2 * [f"{TEXT}?"])


@ON_ONE_DATABASE
def test_a_rejection_whose_text_raises_is_stored(engine, start_consumer, redis_client):
    class BrokenError(RejectedError):
        def __str__(self):
            return self.missing

    calls = []

    def handler(session, event):
        calls.append(event)
        raise BrokenError

    add_numbers(redis_client, "A", [1])
    start_consumer(handler)
    wait_until(lambda: group_is_done(redis_client) or len(calls) > 1)
    assert inbox(engine) == {"rejected": 1}


@pytest.mark.extended
def test_restarts_during_a_backoff_cost_no_attempt_but_a_retry_does(start_consumer, redis_client):
    counted = []

    def handler(session, event):
        counted.append(pending(redis_client)[0]["times_delivered"])
        raise ValueError(f"bug {len(counted)}")

    def deploy():
        relay = start_consumer(handler, max_attempts=2, retry_delay=600, retry_delay_max=600)
        wait_until(lambda: relay.facts.of(ConsumerFailed) or relay.facts.of(EntriesTakenOver))
        return relay

    add_numbers(redis_client, "A", [1])
    relay = deploy()
    (first,) = relay.retries.list()
    for _ in range(4):
        relay.stop()
        relay = deploy()
        assert relay.consumer_dead_letters.count() == 0
        # So a kill during the backoff costs no attempt either.
        assert pending(redis_client)[0]["times_delivered"] == 1
    (retry,) = relay.retries.list()
    assert (retry.next_at, retry.last_error) == (first.next_at, "ValueError: bug 1")

    relay.retries.retry([retry.id])
    relay.facts.wait_for(ConsumerDeadLettered)
    assert counted == [1, 2]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_the_wait_that_a_handler_has_asked_for_is_no_backoff(engine, start_consumer, redis_client):
    errors = [ValueError(), RetryLater(after=3600), ValueError()]

    def handler(session, event):
        if errors:
            raise errors.pop()

    add_numbers(redis_client, "A", [1])
    relay = start_consumer(handler)
    wait_until(lambda: len(errors) == 1)
    relay.stop()
    start_consumer(handler)
    wait_until(lambda: inbox(engine) == {"applied": 1})


@ON_ONE_DATABASE
@pytest.mark.usefixtures("effects")
@pytest.mark.parametrize("is_replay", [False, True], ids=["live", "replay"])
def test_a_rejection_is_stored_and_logged_without_secrets(is_replay, engine, start_consumer, redis_client, caplog):
    caplog.set_level("INFO", "zzol_relay.consumer")

    def handler(session, event):
        if is_replay and not event.replayed:
            raise ValueError("not yet")
        if event.data == 1:
            raise RejectedError(f"{event.channel} is unpaid\n402 for 'https://shop:secret@pay.example/?key=secret'")
        try:
            session.execute(text("INSERT INTO effect (number) VALUES (:card)"), {"card": "secret"})
        except DBAPIError as error:
            raise RejectedError(str(error)) from error

    add_numbers(redis_client, "A", [1, 2])
    relay = start_consumer(handler, max_attempts=1)
    wait_until(lambda: group_is_done(redis_client))
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    wait_until(lambda: inbox(engine) == {"rejected": 2})
    of_client, of_database = column(engine, "SELECT reason FROM zzol_inbox_event ORDER BY sequence")
    assert of_client == "orders:A is unpaid\n402 for 'https://pay.example/<data>'"
    assert "Incorrect integer value: '<data>'" in of_database
    assert "secret" not in of_database
    logged = [record.reason for record in caplog.records if "event rejected" in record.message]
    assert is_replay or logged == [of_client, of_database]
