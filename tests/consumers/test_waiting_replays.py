"""Many replays that wait are not read again and again, and operators' actions still take effect."""

import pytest

from tests.support.consumers import add_replays, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, RetryLater
from zzol_relay.consumers.failures import replay_queue
from zzol_relay.consumers.failures.failure_recorder import FailureRecorder
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue

pytestmark = [pytest.mark.extended, ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def wait_until_idle(monkeypatch, start_consumer):
    """Waits for five rounds in a row that read neither the queue nor the retries."""
    monkeypatch.setattr("zzol_relay.consumers.runner._REPLAY_POLL_SECONDS", 0.02)
    monkeypatch.setattr(replay_queue, "_SMALL_QUEUE_ROWS", 2)
    monkeypatch.setattr(replay_queue, "_IDLE_ROWS_PER_SECOND", 0)
    calls = []

    def spy(owner, name):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.append(name) or original(*arguments))

    def wait():
        calls.clear()
        wait_until(lambda: calls[-5:] == 5 * ["end_round"])

    spy(DeadLetterQueue, "pending_after")
    spy(FailureRecorder, "due")
    spy(replay_queue.ReplayQueue, "end_round")
    return wait


def waiting_unless(ready, after):
    def handler(session, event):
        if event.data not in ready:
            raise RetryLater("not yet", after=after)
        write(session, event)

    return handler


@pytest.mark.parametrize("channels", [1, 10])
def test_operators_end_the_idle_rounds(channels, engine, start_consumer, effects, wait_until_idle):
    add_replays(engine, [("new", 100)])
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER'")
    add_replays(engine, [("0", 1), ("0", 2), ("0", 3), *((str(n % channels), n) for n in range(10, 20))])
    ready = {100, 3}
    relay = start_consumer(waiting_unless(ready, 3600))

    wait_until_idle()
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    effects.wait_for(1)

    wait_until_idle()
    ready.add(1)
    relay.retries.retry(column(engine, "SELECT id FROM zzol_relay_failure WHERE sequence = 1"))
    effects.wait_for(2)

    wait_until_idle()
    relay.retries.discard(column(engine, "SELECT id FROM zzol_relay_failure WHERE sequence = 2"))
    wait_until(lambda: effects.of("0") == [1, 3])


def test_short_waits_need_no_scan_until_one_succeeds(engine, start_consumer, effects, wait_until_idle):
    numbers = list(range(1, 11))
    add_replays(engine, [("A", number) for number in numbers])
    ready = set()
    start_consumer(waiting_unless(ready, 0))
    wait_until_idle()
    ready.update(numbers)
    wait_until(lambda: effects.of("A") == numbers)


def test_a_wait_ends_when_another_process_has_finished_its_replay(engine, start_consumer, effects):
    add_replays(engine, [("A", 1), ("A", 2)])
    relay = start_consumer(waiting_unless({2}, 3600))
    wait_until(relay.retries.list)
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DONE' WHERE sequence = 1")
    wait_until(lambda: effects.of("A") == [2])


def test_waits_beyond_the_limit_are_forgotten_and_keep_their_order(engine, start_consumer, effects, monkeypatch):
    monkeypatch.setattr(replay_queue, "_MAX_WAITS", 1)
    add_replays(engine, [("A", 1), ("B", 1), ("B", 2), ("C", 2)])
    ready = {2}
    start_consumer(waiting_unless(ready, 3600), consumer_concurrency=1)
    wait_until(lambda: effects.of("C"))
    ready.add(1)
    wait_until(lambda: effects.all() == [("C", 2), ("B", 1), ("B", 2)])
