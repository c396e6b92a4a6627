"""Redis loses acknowledged events. The relay notices, reports it, and sends the events again from the outbox."""

import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import redis
from sqlalchemy import Engine

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, STREAMS, execute, record
from tests.support.restorable_redis import RestorableRedis, restorable_redis
from tests.support.streams import Entry, entries, outbox_rows, statuses
from zzol_relay import BrokerUnavailableError, ConfigurationError, Event, Relay, Republished, Stream
from zzol_relay.operations.republish import batches_by_size
from zzol_relay.recovery.losses.sql.republish import RepublishStore
from zzol_relay.telemetry import DataLossDetected, DeadLettered, Restored

pytestmark = pytest.mark.usefixtures("relay_tables")

HOUR = timedelta(hours=1)


def republish(relay: Relay, **options: Any) -> Republished:
    """Send the lost events of the last two hours again."""
    return relay.republish(datetime.now(UTC) - 2 * HOUR, **options)


class Shaky:
    """A relay that publishes at commit, and a Redis of its own that loses entries."""

    def __init__(self, relay: Any, engine: Engine, older: RestorableRedis) -> None:
        self.relay = relay
        self.engine = engine
        self.older = older
        self.recorded: list[str] = []

    def more(self, count: int) -> list[str]:
        """Record ``count`` events of each of six rooms. Returns their ids when their rows are marked as published."""
        events = [event for _ in range(count) for code in "ABCDEF" for event in record(self.relay, self.engine, code)]
        ids = [str(event.event_id) for event in events]
        self.recorded += ids
        self.relay.facts.wait_until(lambda: statuses(self.engine) == {"PUBLISHED": len(self.recorded)})
        return ids

    def entries(self) -> list[Entry]:
        with self.older.client() as client:
            return entries(client, shards=2)

    def epochs(self) -> dict[str, str | None]:
        with self.older.client() as client:
            return {key: client.hget(f"{key}:shard", "epoch") for key in ("zzol:{room:0}", "zzol:{room:1.36}")}

    def check(self, restored: int) -> None:
        """Check that each recorded event is in Redis once, and that its row has its entry id.

        ``restored`` events were sent again. They come after the others, in order too.
        """
        found = self.entries()
        assert sorted(entry.event_id for entry in found) == sorted(self.recorded)
        assert {row.stream_entry_id for row in outbox_rows(self.engine)} == {entry.entry_id for entry in found}
        with self.older.client() as client:
            read: list[Any] = [each for key in self.epochs() for each in client.xrange(key)]
        again = {fields["id"] for _, fields in read if fields.get("restored") == "true"}
        assert len(again) == restored
        for subject in {entry.subject for entry in found}:
            for part in (True, False):
                order = [e.sequence or 0 for e in found if e.subject == subject and (e.event_id in again) is part]
                assert order == sorted(order), subject


@pytest.fixture
def shaky(engine: Engine, make_relay: Any) -> Iterator[Shaky]:
    with restorable_redis() as older:
        streams = [Stream(name="room", shards=2, retention=0)]
        relay = make_relay(engine, streams, redis_url=older.server.url, poller_delay=0.5, restore="manual")
        yield Shaky(relay, engine, older)
        relay.stop()


def test_a_redis_with_an_older_dump_gets_the_missing_events(shaky):
    """The dump contains the old epoch."""
    kept = shaky.more(3)
    shaky.older.save()
    shaky.more(3)
    before = shaky.epochs()
    shaky.older.come_back()
    later = shaky.more(2)
    shaky.relay.facts.wait_for(DataLossDetected, count=2)
    assert set(before.values()).isdisjoint(shaky.epochs().values())
    found = shaky.entries()
    assert sorted(entry.event_id for entry in found) == sorted(kept + later)
    assert [entry.sequence for entry in found if entry.subject == "room:A"] == [1, 2, 3, 7, 8]

    assert shaky.relay.facts.of(DeadLettered) == []

    assert republish(shaky.relay, dry_run=True) == Republished(examined=48, absent=18)
    assert len(shaky.entries()) == len(found)
    assert republish(shaky.relay) == Republished(examined=48, absent=18, restored=18)
    assert sum(len(fact.event_ids) for fact in shaky.relay.facts.of(Restored)) == 18
    assert republish(shaky.relay) == Republished(examined=48), "the second time, nothing is missing"
    shaky.more(1)
    shaky.check(restored=18)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_worker_that_starts_after_the_loss_notices_it(shaky, engine, make_relay, facts):
    """The newest entry ids in the outbox are not in Redis any more."""
    shaky.more(1)
    shaky.older.save()
    shaky.more(1)
    shaky.relay.stop()
    shaky.older.come_back()
    # The second process does not report the same loss again.
    for _ in range(2):
        relay = make_relay(engine, [], redis_url=shaky.older.server.url, restore="manual", start=False)
        relay.run_once()
        assert sorted(fact.stream_key for fact in facts.of(DataLossDetected)) == sorted(shaky.epochs())
    assert republish(relay).restored == 6
    shaky.check(restored=6)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_republishing_does_not_hide_an_unnoticed_loss(shaky, engine, make_relay):
    """The entries sent again make the stream look complete."""
    shaky.more(1)
    shaky.older.save()
    shaky.more(1)
    shaky.relay.stop()
    before = shaky.epochs()
    shaky.older.come_back()
    relay = make_relay(engine, [], redis_url=shaky.older.server.url, start=False)
    assert republish(relay, dry_run=True).absent == 6
    assert shaky.epochs() == before, "a dry run changes nothing"
    assert republish(relay).restored == 6
    assert set(before.values()).isdisjoint(shaky.epochs().values())


@pytest.fixture
def relay(engine: Engine, make_relay: Any) -> Relay:
    """It publishes when the test calls ``run_once()``."""
    return make_relay(engine, STREAMS, mode="polling", restore="manual", start=False)


def publish(relay: Relay, engine: Engine, count: int = 1) -> None:
    """Record so many events of one room, and publish them."""
    record(relay, engine, count=count)
    assert relay.run_once() == count


def lose(client: redis.Redis, *lost: Entry) -> None:
    """Delete these entries, and what Redis remembers of their events."""
    for entry in lost:
        client.xdel(KEY, entry.entry_id)
        client.delete(f"{KEY}:seen:{entry.event_id}")


@pytest.mark.extended
def test_an_interrupted_run_can_be_repeated_without_duplicates(relay, engine, redis_client, monkeypatch):
    """The run fails after Redis has stored the entries, but before the rows are updated."""
    publish(relay, engine, 12)
    redis_client.flushall()
    with monkeypatch.context() as patch:
        patch.setattr(RepublishStore, "update_entry_ids", lambda store, entries: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            republish(relay)
    assert len(entries(redis_client)) == 12
    assert republish(relay) == Republished(examined=12, absent=12, remembered=12)
    assert republish(relay) == Republished(examined=12)
    assert [entry.sequence for entry in entries(redis_client)] == list(range(1, 13))


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("interrupted", ["never", "its entries are there", "its entries were deleted too"])
def test_a_loss_ends_with_all_events_back_although_redis_remembers_them(
    interrupted, relay, engine, redis_client, monkeypatch
):
    """Somebody has deleted the entries within the dedup window, and left the other keys."""

    def delete_by_hand() -> None:
        redis_client.xdel(KEY, *(entry.entry_id for entry in entries(redis_client)[1:]))

    publish(relay, engine, 3)
    relay.run_once()
    delete_by_hand()
    relay.run_once()
    assert relay.republish.loss() is not None
    if interrupted != "never":
        with monkeypatch.context() as patch:
            patch.setattr(RepublishStore, "update_entry_ids", lambda store, entries: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                republish(relay)
        assert relay.republish.loss() is not None
    if interrupted == "its entries were deleted too":
        delete_by_hand()
    remembered = 2 if interrupted == "its entries are there" else 0
    done = republish(relay)
    found = entries(redis_client)
    assert ([entry.sequence for entry in found], relay.republish.loss()) == ([1, 2, 3], None)
    assert done == Republished(examined=3, absent=2, restored=2 - remembered, remembered=remembered)
    assert [row.stream_entry_id for row in outbox_rows(engine)] == [entry.entry_id for entry in found]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_direct_event_is_added_once_also_if_its_entry_was_deleted(relay, redis_client):
    event = Event("room:A", "tap", event_id=uuid.uuid4())
    entry_id = relay.publish_sync(event, once=True)
    redis_client.xdel(KEY, entry_id)
    assert (relay.publish_sync(event, once=True), entries(redis_client)) == (entry_id, [])


@pytest.mark.extended
@ON_ONE_DATABASE
def test_without_redis_it_raises_and_changes_nothing(relay, engine, redis_server):
    publish(relay, engine)
    before = outbox_rows(engine)
    redis_server.kill()
    with pytest.raises(BrokerUnavailableError):
        republish(relay)
    assert outbox_rows(engine) == before


@pytest.mark.extended
@pytest.mark.parametrize("age", ["0", "sequence"], ids=["marked at once", "marked in reverse"])
def test_pages_and_batches_skip_no_event_and_keep_the_order(age, relay, engine, redis_client, monkeypatch):
    """A page may end between rows of the same time. Rows may have been marked as published in another order."""
    monkeypatch.setattr("zzol_relay.recovery.losses.sql.republish.PAGE", 7)
    monkeypatch.setattr("zzol_relay.operations.republish._BATCH_ROWS", 5)
    publish(relay, engine, 54)
    redis_client.flushall()
    execute(engine, f"UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP(6) - INTERVAL {age} SECOND")
    heard: list[Republished] = []
    assert republish(relay, progress=heard.append) == Republished(examined=54, absent=54, restored=54)
    assert [each.examined for each in heard[:3]] == [7, 14, 21]
    assert [each.restored for each in heard if each.restored][:2] == [5, 10]
    assert [entry.sequence for entry in entries(redis_client)] == list(range(1, 55))


@pytest.mark.extended
def test_time_and_stream_select_the_events(relay, engine, redis_client):
    record(relay, engine, "A")
    record(relay, engine, "B")
    relay.run_once()
    moved = "stream_key = 'zzol:{room_2:0}', channel = 'room_2:B'"
    execute(engine, f"UPDATE zzol_outbox_event SET {moved} WHERE channel = 'room:B'")
    redis_client.flushall()
    start = datetime.now(UTC)
    execute(engine, "UPDATE zzol_outbox_event SET due_at = due_at - INTERVAL 2 HOUR WHERE channel = 'room_2:B'")
    assert relay.republish(start - HOUR, dry_run=True).examined == 1
    assert relay.republish(start - 3 * HOUR, start - HOUR, dry_run=True).examined == 1
    assert relay.republish(start - 3 * HOUR, stream="room", dry_run=True).examined == 1
    assert relay.republish(start - 3 * HOUR, stream="room_2").restored == 1
    assert len(entries(redis_client, "room_2")) == 1
    assert entries(redis_client) == []
    with pytest.raises(ConfigurationError, match="time zone"):
        relay.republish(datetime(2026, 1, 1))


@pytest.mark.extended
@ON_ONE_DATABASE
def test_trimmed_entries_do_not_count_as_lost(engine, make_relay, redis_client, facts):
    """Redis removes old entries of a stream on purpose."""
    relay = make_relay(engine, [Stream(name="room", retention=60)], mode="polling", start=False)
    publish(relay, engine, 4)
    lose(redis_client, *entries(redis_client))
    # An hour later: the entries are as old as their ids say.
    old = int(datetime.now(UTC).timestamp() * 1000) - 3_600_000
    execute(engine, f"UPDATE zzol_outbox_event SET stream_entry_id = CONCAT({old} + id, '-0')")
    publish(relay, engine)

    make_relay(engine, [], worker=False)
    assert facts.of(DataLossDetected) == []
    assert republish(relay) == Republished(examined=5, trimmed=4)
    assert len(entries(redis_client)) == 1
    assert republish(relay, include_trimmed=True) == Republished(examined=5, absent=4, restored=4)
    assert [entry.sequence for entry in entries(redis_client)] == [5, 1, 2, 3, 4]


@pytest.mark.extended
@ON_ONE_DATABASE
def test_an_entry_id_that_belongs_to_another_event_counts_as_missing(relay, engine, redis_client):
    """If its clock goes back, Redis can assign the same id again."""
    publish(relay, engine)
    (lost,) = entries(redis_client)
    redis_client.flushall()
    redis_client.xadd(KEY, {"type": "t", "data": "1", "id": "another"}, id=lost.entry_id)
    assert republish(relay).restored == 1
    assert [entry.event_id for entry in entries(redis_client)] == ["another", lost.event_id]


@pytest.mark.extended
def test_a_row_with_a_newer_entry_id_is_not_changed(relay, engine, database):
    """Another process may have sent the event again in the meantime."""
    publish(relay, engine, 2)
    first, second = outbox_rows(engine)
    moves = [(first.id, "1-1", "2-2"), (second.id, second.stream_entry_id, "3-3")]
    assert RepublishStore(database, relay.settings).update_entry_ids(moves) == 1
    assert [row.stream_entry_id for row in outbox_rows(engine)] == [first.stream_entry_id, "3-3"]


@pytest.mark.extended
def test_republishing_is_audited_and_changes_nothing_else_in_the_rows(relay, engine, redis_client):
    publish(relay, engine, 5)
    lose(redis_client, *entries(redis_client)[1:])
    # A row without an entry id is only counted.
    execute(engine, "UPDATE zzol_outbox_event SET stream_entry_id = '' WHERE sequence = 5")
    columns = "id, status, retry_count, replays"
    before = outbox_rows(engine, columns)
    assert republish(relay, stream="room", actor="ann") == Republished(examined=5, absent=3, restored=3, unknown=1)
    republish(relay, dry_run=True)
    assert outbox_rows(engine, columns) == before
    (entry,) = relay.dead_letters.audit()
    assert (entry.actor, entry.action, entry.affected) == ("ann", "republish", 3)
    assert (entry.detail["stream"], entry.detail["absent"], entry.detail["restored"]) == ("room", 3, 3)


@pytest.mark.extended
def test_two_runs_at_once_send_each_event_once(relay, engine, make_relay, redis_client):
    """The second run begins after the first has found the missing events."""
    publish(relay, engine, 3)
    redis_client.flushall()
    other = make_relay(engine, [], start=False)
    runs: list[Republished] = []

    def run_the_other(progress: Republished) -> None:
        if not runs:
            runs.append(republish(other))

    assert republish(relay, progress=run_the_other).remembered == 3
    assert runs[0].restored == 3
    found = entries(redis_client)
    assert [entry.sequence for entry in found] == [1, 2, 3]
    assert {row.stream_entry_id for row in outbox_rows(engine)} == {entry.entry_id for entry in found}


@pytest.mark.extended
def test_a_missing_entry_between_others_is_a_loss(relay, engine, make_relay, redis_client, facts):
    """A direct event was added after the loss, so the stream looks complete at its end."""
    publish(relay, engine, 2)
    lose(redis_client, entries(redis_client)[-1])
    redis_client.xadd(KEY, {"id": "direct", "type": "t", "data": "1"})
    before = redis_client.hget(f"{KEY}:shard", "epoch")
    # The second process does not report the same loss again.
    for _ in range(2):
        make_relay(engine, [], restore="manual", start=False).run_once()
        (fact,) = facts.of(DataLossDetected)
        assert "older ones" in fact.reason
    assert redis_client.hget(f"{KEY}:shard", "epoch") != before
    assert republish(relay).restored == 1


@pytest.mark.extended
@ON_ONE_DATABASE
def test_trimming_the_oldest_entries_is_not_a_loss(relay, engine, make_relay, redis_client, facts):
    publish(relay, engine, 3)
    redis_client.xadd(KEY, {"id": "direct", "type": "t", "data": "1"})
    redis_client.xtrim(KEY, maxlen=1, approximate=False)
    make_relay(engine, [], start=False).run_once()
    assert facts.of(DataLossDetected) == []


@pytest.mark.extended
def test_batches_are_limited_by_their_size():
    sizes = {1: 40, 2: 40, 3: 40, 4: 500, 5: 1}
    assert list(batches_by_size(sizes, 100)) == [[1, 2], [3], [4], [5]]
    assert list(batches_by_size({}, 100)) == []


@ON_ONE_DATABASE
def test_the_command_sends_nothing_that_was_published_after_its_count(
    relay, engine, redis_client, database_url, redis_server, monkeypatch
):
    def publish_and_lose(*_):
        publish(relay, engine)
        redis_client.xdel(KEY, redis_client.xrevrange(KEY, count=1)[0][0])

    publish(relay, engine)
    publish_and_lose()
    monkeypatch.setattr("zzol_relay.cli.republish.confirm", publish_and_lose)
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    assert run_cli("republish", "--since", "1h", "--json", **env).json["absent"] == 1
