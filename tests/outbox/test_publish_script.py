"""``publish.lua`` and ``epochs.lua`` on a real Redis: modes, deduplication, order and epochs."""

import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.support.outbox import KEY
from tests.support.redis_kinds import ON_EACH
from tests.support.streams import entries, values
from tests.support.telemetry_recorder import TelemetryRecorder
from tests.support.timeouts import relaxed_settings
from zzol_relay import Event, Stream, stream_keys
from zzol_relay.base.redis.epochs import epoch_command
from zzol_relay.outbox.ordering import Mode, OutgoingEvent
from zzol_relay.outbox.redis.outcome import Outcome, OutcomeKind
from zzol_relay.outbox.redis.publisher import OutboxPublisher
from zzol_relay.telemetry import DataLossDetected

pytestmark = [ON_EACH, pytest.mark.quick]

ROOMS = Stream(name="room", retention=0)


@pytest.fixture
def make_publisher(redis_server: Any, facts: TelemetryRecorder) -> Iterator[Callable[..., OutboxPublisher]]:
    settings = relaxed_settings(redis_url=redis_server.url)
    with ExitStack() as stack:
        yield lambda stream=ROOMS: stack.enter_context(closing(OutboxPublisher(settings, [stream], facts)))


class Sender:
    """Sends events of one channel by sequence number, and remembers their ids."""

    def __init__(self, publisher: OutboxPublisher) -> None:
        publisher.refresh_epochs()
        self.publisher = publisher
        self.ids: dict[int, str] = {}

    def command(self, sequence: int, mode: Mode, channel: str = "room:A", **changes: Any) -> OutgoingEvent:
        event_id = uuid.UUID(self.ids.setdefault(sequence, str(uuid.uuid4())))
        event = Event(channel, "t", sequence=sequence or None, event_id=event_id, occurred_at=datetime.now(UTC))
        options: dict[str, Any] = {"mode": mode, "epoch": self.publisher.epoch(KEY), "prev_sequence": sequence - 1}
        return OutgoingEvent(0, event, b"%d" % sequence, KEY, **options | changes)

    def __call__(self, sequence: int, mode: Mode, **changes: Any) -> Outcome:
        return self.publisher.publish([self.command(sequence, mode, **changes)])[0]


@pytest.fixture
def send(make_publisher: Any) -> Sender:
    return Sender(make_publisher())


def kinds(outcomes: list[Outcome]) -> list[str]:
    return [outcome.kind.value for outcome in outcomes]


def test_next_publishes_only_after_its_predecessor(send, redis_client):
    assert send(2, Mode.NEXT).kind is OutcomeKind.DEFERRED
    assert send(1, Mode.NEXT).kind is OutcomeKind.PUBLISHED
    assert send(3, Mode.NEXT) == Outcome(OutcomeKind.DEFERRED, "1")
    assert send(2, Mode.NEXT).kind is OutcomeKind.PUBLISHED
    assert values(redis_client) == [1, 2]


def test_an_event_sent_twice_is_a_duplicate_or_past_once_its_id_is_forgotten(send, redis_client):
    first = send(1, Mode.NEXT)
    for mode in (Mode.NEXT, Mode.HEAD, Mode.RESTORE):
        assert send(1, mode) == Outcome(OutcomeKind.DUPLICATE, first.detail)
    assert len(entries(redis_client)) == 1
    redis_client.delete(f"{KEY}:seen:{send.ids[1]}")
    assert send(1, Mode.HEAD) == Outcome(OutcomeKind.PAST, "1")


def test_head_publishes_above_the_last_sequence_only(send, redis_client):
    assert send(5, Mode.HEAD).kind is OutcomeKind.PUBLISHED
    assert send(4, Mode.HEAD) == Outcome(OutcomeKind.PAST, "5")
    assert send(4, Mode.NEXT) == Outcome(OutcomeKind.PAST, "5")
    assert send(9, Mode.HEAD).kind is OutcomeKind.PUBLISHED
    assert values(redis_client) == [5, 9]


def sender_of(origin: str, publisher: OutboxPublisher) -> Sender:
    publisher.origin = origin
    return Sender(publisher)


@pytest.mark.parametrize(("refused", "following"), [("a", "a"), ("a", "b"), ("", "a"), ("a", ""), ("", "")])
def test_after_a_refusal_each_origin_needs_one_proof_of_order(refused, following, send, make_publisher):
    send(2, Mode.HEAD)
    assert sender_of(refused, make_publisher())(2, Mode.NEXT).kind is OutcomeKind.PAST
    follow = sender_of(following, make_publisher())
    assert follow(3, Mode.NEXT) == Outcome(OutcomeKind.DEFERRED, "2")
    assert follow(1, Mode.NEXT, channel="room:B").kind is OutcomeKind.PUBLISHED
    assert kinds([follow(3, Mode.HEAD), follow(4, Mode.NEXT)]) == ["PUBLISHED", "PUBLISHED"]


def test_a_proof_of_production_does_not_count_for_its_copy(make_publisher):
    production = sender_of("a", make_publisher())
    copy = sender_of("b", make_publisher())
    production(2, Mode.HEAD)
    assert kinds([copy(2, Mode.NEXT), copy(3, Mode.NEXT)]) == ["PAST", "DEFERRED"]
    assert production(3, Mode.HEAD).kind is OutcomeKind.PUBLISHED
    assert kinds([copy(4, Mode.NEXT), production(4, Mode.NEXT)]) == ["DEFERRED", "PUBLISHED"]


@pytest.mark.parametrize("origin", ["b", ""])
def test_a_second_refusal_needs_a_second_proof(origin, make_publisher):
    first = sender_of("a", make_publisher())
    second = sender_of("b", make_publisher())
    first(2, Mode.HEAD)
    second(2, Mode.NEXT)
    first(3, Mode.HEAD)
    assert sender_of(origin, make_publisher())(3, Mode.NEXT).kind is OutcomeKind.PAST
    assert kinds([first(4, Mode.NEXT), first(4, Mode.HEAD)]) == ["DEFERRED", "PUBLISHED"]
    assert second(5, Mode.NEXT).kind is OutcomeKind.DEFERRED


def test_a_shard_that_is_closed_after_a_failover_holds_the_events_of_that_origin(make_publisher, redis_client):
    """Otherwise new events would get in among the undone entries that the worker is listing."""
    closed, other = sender_of("a", make_publisher()), sender_of("b", make_publisher())
    redis_client.hset(f"{KEY}:shard", "closed", "a")
    assert kinds([closed(1, Mode.HEAD), other(2, Mode.HEAD, channel="room:B")]) == ["HELD", "PUBLISHED"]
    redis_client.hdel(f"{KEY}:shard", "closed")
    assert closed(1, Mode.HEAD).kind is OutcomeKind.PUBLISHED
    assert values(redis_client) == [2, 1]


def test_an_undone_event_that_is_recorded_again_with_another_sequence_is_no_duplicate(make_publisher, redis_client):
    send = sender_of("a", make_publisher())
    send(1, Mode.HEAD)
    send.ids[2] = send.ids[1]
    assert kinds([send(2, Mode.HEAD), send(2, Mode.HEAD)]) == ["PUBLISHED", "DUPLICATE"]
    assert values(redis_client) == [1, 2]


@pytest.mark.parametrize(
    ("mode", "channel"),
    [
        (Mode.NEXT, "room:log"),
        (Mode.HEAD, "room:log"),
        (Mode.RESTORE, "room:log"),
        (Mode.UNORDERED, "room"),
    ],
)
def test_a_recorded_event_is_no_duplicate_of_a_direct_event_in_another_channel(mode, channel, send, redis_client):
    send(1, Mode.ONCE, prev_sequence=None)
    recorded = send(1, mode, channel=channel)
    assert recorded.kind is OutcomeKind.PUBLISHED
    assert send(1, mode, channel=channel) == Outcome(OutcomeKind.DUPLICATE, recorded.detail)
    assert send(1, Mode.ONCE, prev_sequence=None).kind is OutcomeKind.DUPLICATE
    assert [fields["subject"] for _, fields in redis_client.xrange(KEY)] == ["room:A", channel]


def test_a_recorded_event_is_a_duplicate_of_a_direct_event_in_its_own_channel(send):
    direct = send(1, Mode.ONCE, prev_sequence=None)
    assert send(1, Mode.NEXT) == Outcome(OutcomeKind.DUPLICATE, direct.detail)


def test_the_sequence_number_identifies_a_duplicate_whose_entry_was_trimmed(send, redis_client):
    send(1, Mode.ONCE, prev_sequence=None)
    redis_client.xtrim(KEY, 0, approximate=False)
    recorded = send(1, Mode.NEXT, channel="room:log")
    assert recorded.kind is OutcomeKind.PUBLISHED
    redis_client.xtrim(KEY, 0, approximate=False)
    assert send(1, Mode.HEAD, channel="room:log") == Outcome(OutcomeKind.DUPLICATE, recorded.detail)


def test_a_failing_xadd_leaves_nothing_behind(send, redis_client):
    """If the id were remembered before XADD, the lost event would count as a duplicate later."""
    redis_client.set(KEY, "not a stream")
    assert send(1, Mode.NEXT).kind is OutcomeKind.SHARD_UNUSABLE
    assert redis_client.keys(f"{KEY}:seen:*") + redis_client.keys(f"{KEY}:last:*") == []
    redis_client.delete(KEY)
    assert send(1, Mode.NEXT).kind is OutcomeKind.PUBLISHED


@pytest.mark.parametrize("mode", [Mode.HEAD, Mode.REPLAY])
def test_a_command_proven_under_another_epoch_is_refused(mode, send, redis_client):
    stale = send.command(1, mode)
    redis_client.flushall()
    assert kinds(send.publisher.publish([stale])) == ["EPOCH"]
    assert entries(redis_client) == []
    send.publisher.refresh_epochs()
    assert send(1, Mode.HEAD).kind is OutcomeKind.PUBLISHED
    assert kinds(send.publisher.publish([stale])) == ["EPOCH"]


def test_each_replay_publishes_once_whatever_the_order(send, redis_client):
    for n in (1, 2, 3):
        send(n, Mode.NEXT)
    replayed = send(1, Mode.REPLAY, replays=1)
    assert replayed.kind is OutcomeKind.PUBLISHED
    assert send(1, Mode.REPLAY, replays=1) == Outcome(OutcomeKind.DUPLICATE, replayed.detail)
    assert send(1, Mode.REPLAY, replays=2).kind is OutcomeKind.PUBLISHED
    assert redis_client.get(f"{KEY}:last:room:A") == "3"
    assert send(4, Mode.NEXT).kind is OutcomeKind.PUBLISHED


def test_a_replay_also_counts_as_the_first_publication(send):
    """If the first publication is sent late, it must not add a second entry."""
    replayed = send(1, Mode.REPLAY, replays=1)
    assert send(1, Mode.HEAD) == Outcome(OutcomeKind.DUPLICATE, replayed.detail)


def test_restore_adds_only_forgotten_events_and_keeps_the_last_sequence(send, redis_client):
    send(5, Mode.HEAD)
    assert send(3, Mode.RESTORE).kind is OutcomeKind.PUBLISHED
    assert send(3, Mode.RESTORE).kind is OutcomeKind.DUPLICATE
    assert redis_client.get(f"{KEY}:last:room:A") == "5"


def test_an_event_without_channel_is_only_deduplicated(send, redis_client):
    for _ in range(2):
        send(0, Mode.UNORDERED, channel="room", prev_sequence=None)
    assert len(entries(redis_client)) == 1
    assert redis_client.keys(f"{KEY}:last:*") == []


def test_all_keys_expire_except_stream_and_epoch(send, redis_client):
    send(1, Mode.NEXT)
    send(1, Mode.REPLAY, replays=1)
    ttls = {key: redis_client.pttl(key) for key in redis_client.keys("*")}
    assert {key for key, ttl in ttls.items() if ttl == -1} == {KEY, f"{KEY}:shard"}
    seen = f"{KEY}:seen:{send.ids[1]}"
    assert all(86_000_000 < ttls[key] <= 86_400_000 for key in (seen, f"{KEY}:last:room:A"))
    send.publisher.shorten_dedup_ttl([(KEY, send.ids[1]), (KEY, "unknown")])
    assert 590_000 < redis_client.pttl(seen) <= 600_000
    assert redis_client.get(f"{KEY}:seen:unknown") is None, "what Redis has lost is not remembered"


def test_sequences_may_have_gaps_and_large_ones_stay_exact(send):
    assert send(10, Mode.NEXT, prev_sequence=0).kind is OutcomeKind.PUBLISHED
    assert send(25, Mode.NEXT, prev_sequence=10).kind is OutcomeKind.PUBLISHED
    top = (1 << 53) - 1
    assert send(top - 1, Mode.HEAD).kind is OutcomeKind.PUBLISHED
    assert send(top, Mode.NEXT).kind is OutcomeKind.PUBLISHED
    assert send(top - 2, Mode.HEAD) == Outcome(OutcomeKind.PAST, str(top))


def test_the_stream_is_trimmed_by_time(redis_client, make_publisher):
    send = Sender(make_publisher(Stream(name="room", retention=60)))
    for n in range(300):
        redis_client.xadd(KEY, {"old": n}, id=f"{1000 + n}-0")
    assert send(1, Mode.NEXT).kind is OutcomeKind.PUBLISHED
    # "~" lets Redis keep a part of the last 100 old entries.
    assert redis_client.xlen(KEY) <= 101


def test_a_retention_that_reaches_back_before_1970_trims_nothing(redis_client, make_publisher):
    send = Sender(make_publisher(Stream(name="room", retention="36500d")))
    redis_client.xadd(KEY, {"old": 1}, id="1-0")
    assert send(1, Mode.NEXT).kind is OutcomeKind.PUBLISHED
    assert redis_client.xlen(KEY) == 2


def test_a_flushed_script_is_sent_again(send, redis_client):
    send(1, Mode.NEXT)
    redis_client.script_flush()
    outcomes = send.publisher.publish([send.command(n, Mode.NEXT) for n in (2, 3, 4)])
    assert kinds(outcomes) == ["PUBLISHED"] * 3
    assert values(redis_client) == [1, 2, 3, 4]


def test_scripts_flushed_all_the_time_are_no_outage(send, redis_client):
    """NOSCRIPT means that nothing was written, so the event is sent again with the script itself."""
    ended = threading.Event()

    def flush() -> None:
        while not ended.is_set():
            redis_client.script_flush("SYNC")

    flushing = threading.Thread(target=flush)
    flushing.start()
    try:
        kinds = {send(number, Mode.NEXT).kind for number in range(1, 101)}
    finally:
        ended.set()
        flushing.join()
    assert kinds == {OutcomeKind.PUBLISHED}


def test_a_failing_event_stops_only_the_later_ones_of_its_channel(send, redis_client):
    """In a batch, the first event of a channel has the mode head, and those after it have the mode next."""
    commands = [send.command(1, Mode.HEAD), send.command(2, Mode.NEXT), send.command(3, Mode.HEAD, channel="room:B")]
    redis_client.lpush(f"{KEY}:seen:{send.ids[1]}", "x")
    outcomes = send.publisher.publish(commands)
    assert kinds(outcomes) == ["EVENT_REFUSED", "DEFERRED", "PUBLISHED"]
    assert "WRONGTYPE" in outcomes[0].detail


def script_calls(redis_client: Any) -> int:
    stats = redis_client.info("commandstats")
    return sum(stats.get(name, {}).get("calls", 0) for name in ("cmdstat_eval", "cmdstat_evalsha"))


@pytest.mark.parametrize(
    ("sizes", "calls"),
    [([10] * 100, 1), ([10] * 201, 3), ([100_000] * 5, 3), ([10, 10, 300_000, 10, 10], 3)],
    ids=["a full call", "many events", "much data", "a large event goes alone"],
)
def test_events_share_calls_of_a_limited_size(sizes, calls, send, redis_client):
    send(1, Mode.NEXT)
    commands = [send.command(n, Mode.NEXT) for n in range(2, len(sizes) + 2)]
    for command, size in zip(commands, sizes, strict=True):
        command.data = command.data.ljust(size)
    before = script_calls(redis_client)
    outcomes = send.publisher.publish(commands)
    assert script_calls(redis_client) - before == calls
    assert values(redis_client) == list(range(1, len(sizes) + 2))
    assert [outcome.detail for outcome in outcomes] == [id_ for id_, _ in redis_client.xrange(KEY)][1:]


def test_each_event_of_a_call_has_its_own_result(send, redis_client):
    first = send(5, Mode.HEAD)
    redis_client.set(f"{KEY}:last:room:broken", "no number")
    outcomes = send.publisher.publish([
        send.command(1, Mode.HEAD, channel="room:broken"),
        send.command(5, Mode.HEAD),
        send.command(4, Mode.HEAD),
        send.command(7, Mode.NEXT),
        send.command(6, Mode.NEXT, epoch="another"),
        send.command(6, Mode.HEAD),
        send.command(6, Mode.NEXT),
        send.command(5, Mode.REPLAY, replays=1),
        send.command(3, Mode.RESTORE),
    ])  # fmt: skip
    assert kinds(outcomes) == [
        "EVENT_REFUSED", "DUPLICATE", "PAST", "DEFERRED", "EPOCH",
        "PUBLISHED", "DUPLICATE", "PUBLISHED", "PUBLISHED",
    ]  # fmt: skip
    assert (outcomes[1].detail, outcomes[6].detail) == (first.detail, outcomes[5].detail)
    assert values(redis_client) == [5, 6, 5, 3]


def test_an_entry_is_the_same_alone_and_among_others(send, redis_client):
    commands = [send.command(n, Mode.NEXT, channel="room:방😀", former_entry_ids="1-0") for n in (1, 2)]
    commands[0].data = '"방😀"'.encode()
    for command in commands:
        send.publisher.publish([command])
    alone = [list(fields.items()) for _, fields in redis_client.xrange(KEY)]
    redis_client.delete(KEY, *redis_client.keys(f"{KEY}:seen:*"), f"{KEY}:last:room:방😀")
    assert kinds(send.publisher.publish(commands)) == ["PUBLISHED"] * 2
    assert [list(fields.items()) for _, fields in redis_client.xrange(KEY)] == alone


def test_results_keep_their_order_when_one_of_two_shards_is_broken(make_publisher, redis_client):
    send = Sender(make_publisher(Stream(name="room", retention=0, shards=2)))
    other = stream_keys("zzol", "room", 2)[1]
    commands = [send.command(n, Mode.RESTORE) for n in (1, 2, 3, 4)]
    commands[0].stream_key = commands[2].stream_key = other
    redis_client.set(other, "not a stream")
    assert kinds(send.publisher.publish(commands)) == ["SHARD_UNUSABLE", "PUBLISHED", "SHARD_UNUSABLE", "PUBLISHED"]
    assert values(redis_client) == [2, 4]


def epoch_after(redis_client: Any, known: str) -> str:
    """What a reader does that has seen the entry ``known``."""
    return redis_client.execute_command(*epoch_command(KEY, known))[0]


def test_a_stream_behind_an_acknowledged_entry_begins_a_new_epoch(send, redis_client, facts):
    """A Redis restored from an older dump still has its epoch. Only the last entry id shows the loss."""
    send(1, Mode.NEXT)
    send.publisher.refresh_epochs()
    assert facts.all() == []
    epoch_after(redis_client, "99999999999999-0")
    send.publisher.refresh_epochs()
    assert [fact.reason for fact in facts.all()] == ["the stream is older than an acknowledged entry"]
    send.publisher.refresh_epochs()
    assert len(facts.all()) == 1


def test_one_loss_begins_one_epoch(send, redis_client, facts):
    """Each process has seen other entries when Redis loses them all. A second epoch would make every client reload
    again."""
    first, second = (send(number, Mode.NEXT).detail for number in (1, 2))
    before = send.publisher.epoch(KEY)
    redis_client.flushall()
    epochs = {epoch_after(redis_client, known) for known in (first, second, "")}
    send.publisher.refresh_epochs()
    epochs.add(send.publisher.epoch(KEY))
    assert len(epochs - {before}) == len(epochs) == 1
    assert [type(fact) for fact in facts.all()] == [DataLossDetected]


def test_each_new_connection_checks_the_epoch_first(send, redis_client, facts):
    send(1, Mode.NEXT)
    proven_before = send.command(2, Mode.HEAD)
    redis_client.flushall()
    # Another process has given the emptied shard a new epoch.
    redis_client.client_kill_filter(_type="normal", skipme=True)
    assert kinds(send.publisher.publish([proven_before]))[0] in ("EPOCH", "UNAVAILABLE")
    assert kinds(send.publisher.publish([proven_before])) == ["EPOCH"]
    assert entries(redis_client) == []
    assert len(facts.all()) == 1
