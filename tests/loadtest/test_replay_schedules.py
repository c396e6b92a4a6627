"""A few seeds of ``python -m loadtest schedules --replays``, and planted faults that its verdict must find."""

from unittest import mock

import pytest

from loadtest.schedules.replay_plan import replay_schedule_of
from loadtest.schedules.search import play, report
from loadtest.schedules.servers import start_servers
from loadtest.schedules.steps import (
    Discard,
    Freeze,
    Handler,
    Latency,
    Policies,
    Record,
    RedisFault,
    Replay,
    Round,
    Run,
    Schedule,
    Start,
    Wait,
)
from zzol_relay.base.database.job_items import Outcome
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.scheduling.drain import ShardDrain
from zzol_relay.consumers.shard_reader import ShardReader
from zzol_relay.consumers.sql.dead_letter_queue import DeadLetterQueue, PendingReplay
from zzol_relay.consumers.transactions.transaction import Transaction

pytestmark = [pytest.mark.load, pytest.mark.slow]

SEEDS = (1, 3, 4, 5, 7)


@pytest.fixture(scope="module")
def servers():
    with start_servers() as started:
        yield started


def after_two_dead_letters(*steps, kind="old", **policies):
    incident = (Handler("breaks"), Record("A", "room:A", 2, kind=kind), Round(), Round(), Handler("is fixed"))
    return Schedule((*incident, *steps), readers=True, policies=Policies(**policies))


ROLLBACK = (Start("R", "old reader"), Replay("consumer"), Round())
CASES = {
    "a rollback to fewer types": after_two_dead_letters(*ROLLBACK, kind="new type"),
    "a rollback that leaves a version": after_two_dead_letters(*ROLLBACK, kind="new version", unknown="leave"),
    "a second process": after_two_dead_letters(
        Replay("consumer"), Wait(1), Freeze("R", "replay", 1), Start("S", "reader"), Round()
    ),
    "the newer one first": after_two_dead_letters(Replay("consumer", "the newest"), Round(), on_replay="decline"),
    "a discard": after_two_dead_letters(Discard("consumer", "the oldest")),
}


def with_slow_webhook(*steps):
    """Each of the two shards has a dead letter."""
    incident = (Handler("breaks"), *LIVE, Round(), Handler("is fixed"), Latency(8))
    options = {"shards": 2, "readers": True, "settings": {"max_attempts": 1}, "policies": Policies(), "webhook": True}
    return Schedule((*incident, *steps), **options)


LIVE = (Record("A", "room:A"), Record("A", "room:D"), Round())
HANDOVER = (Start("S", "reader"), *[Round()] * 4)
WEBHOOK_CASES = {
    "a replay during live requests": with_slow_webhook(*HANDOVER, *LIVE, Replay("consumer"), Round()),
    "live events during a replay": with_slow_webhook(Replay("consumer", "the newest"), Round(), *HANDOVER, *LIVE),
    "a handover": with_slow_webhook(*LIVE, *HANDOVER),
}


def kinds_found(servers, schedule):
    return {each.kind for each in play(servers, schedule).findings}


@pytest.mark.parametrize("seed", SEEDS)
def test_random_replays_keep_every_promise(servers, seed):
    outcome = play(servers, replay_schedule_of(seed))
    assert not outcome.findings, report(servers, seed, outcome, replays=True)


@pytest.mark.parametrize("name", CASES)
def test_a_replay_obeys_the_rules_of_a_live_event(servers, name):
    outcome = play(servers, CASES[name])
    assert (outcome.findings, outcome.excused) == ([], []), outcome.state
    assert "2 done" in outcome.state


def test_an_event_that_an_old_reader_has_ignored_is_applied_after_a_loss(servers):
    ignored = (Start("R", "old reader"), Record("A", "room:A", kind="new type"), Round(), Round(), Round())
    steps = (*ignored, Start("R", "reader"), RedisFault(0, "comes back as its copy"))
    outcome = play(servers, Schedule(steps, readers=True, policies=Policies(on_replay="decline")))
    assert outcome.findings == [], outcome.state
    assert (1,) in servers.database.rows("SELECT number FROM effect")


def test_a_dead_letter_is_not_declined_because_an_old_reader_ignored_its_copy(servers):
    dead = (Handler("breaks"), Record("A", "room:D", kind="new version"), Wait(1), Run("A", "send"), Run("R", "read"))
    steps = (*dead, RedisFault(0, "comes back as its copy"), Round(), Start("R", "old reader"))
    outcome = play(servers, Schedule(steps, readers=True, policies=Policies(on_replay="decline")))
    assert outcome.findings == [], outcome.state


@pytest.mark.release
def test_an_undeclared_event_is_found(servers, monkeypatch):
    monkeypatch.setattr(Consumer, "knows", lambda *_: True)
    assert kinds_found(servers, CASES["a rollback to fewer types"]) == {"handled, but not declared"}


@pytest.mark.release
def test_a_replay_that_passes_an_older_one_is_found(servers, monkeypatch):
    lock_oldest = DeadLetterQueue.lock_oldest

    def lock_any(queue, connection, consumer, _):
        pending = queue.pending_after(connection, consumer, 0)
        return next(filter(None, (lock_oldest(queue, connection, consumer, each) for each in pending)), None)

    monkeypatch.setattr(PendingReplay, "is_ordered", False)
    monkeypatch.setattr(DeadLetterQueue, "lock_oldest", lock_any)
    assert kinds_found(servers, CASES["a second process"]) == {"replayed out of order"}


@pytest.mark.release
def test_a_replay_that_is_not_held_is_found(servers, monkeypatch):
    monkeypatch.setattr(DeadLetterQueue, "find_older", lambda *_: None)
    assert kinds_found(servers, CASES["the newer one first"]) == {"replayed out of order"}


@pytest.mark.release
def test_a_replay_that_is_not_declined_is_found(servers, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.transactions.transaction.declines", lambda *_: False)
    overtaken = after_two_dead_letters(Record("A", "room:A"), Round(), Round(), on_replay="decline")
    assert kinds_found(servers, overtaken) == {"not declined"}


@pytest.mark.release
def test_a_replay_that_is_done_without_its_handler_is_found(servers, monkeypatch):
    def only_finish(transaction, dead, *_):
        transaction._stores.dead_letters.finish(transaction.connection, [(dead, Outcome.SUCCEEDED)])

    monkeypatch.setattr(Transaction, "replay", only_finish)
    assert kinds_found(servers, CASES["a discard"]) == {"not consumed"}


@pytest.mark.release
def test_a_replay_that_stays_pending_is_found(servers, monkeypatch):
    monkeypatch.setattr(DeadLetterQueue, "pending_after", lambda *_: [])
    assert "replay stuck" in kinds_found(servers, CASES["a discard"])


@pytest.mark.parametrize("name", WEBHOOK_CASES)
def test_the_requests_of_a_channel_never_overlap(servers, name):
    outcome = play(servers, WEBHOOK_CASES[name])
    assert (outcome.findings, outcome.excused) == ([], []), outcome.state
    assert "2 done" in outcome.state


@pytest.mark.release
def test_an_overlap_of_two_processes_is_found(servers, monkeypatch):
    monkeypatch.setattr(ShardDrain, "attempt", mock.AsyncMock(return_value=True))
    monkeypatch.setattr(ShardReader, "_finish_calls", mock.AsyncMock())
    assert kinds_found(servers, WEBHOOK_CASES["a handover"]) == {"overlapping requests"}
