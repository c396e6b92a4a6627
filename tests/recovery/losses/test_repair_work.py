"""What a repair reads, and on which events it spends ``restore_bytes``."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from tests.support.rows import add_published, rows_read
from zzol_relay import Stream
from zzol_relay.base.redis.keys import shard_of, stream_keys
from zzol_relay.recovery.losses import loss_check
from zzol_relay.recovery.losses.sql import repair, stream_rows
from zzol_relay.recovery.losses.sql.verification import VerificationStore

pytestmark = pytest.mark.usefixtures("relay_tables")

SIZE = 255
"""About what one event of these tests takes of ``restore_bytes``."""


@pytest.mark.extended
def test_the_repair_of_a_quiet_stream_does_not_read_the_rows_of_others(deploy):
    here = deploy(Stream(name="room", retention="24h"), database_pool=1)
    here.publish("A")
    check = here.worker._process.recovery.loss_check
    read = []
    for others in (600, 5400):
        add_published(here.engine, "news", others, hours=2)
        execute(here.engine, "UPDATE zzol_relay_shard SET kept_from = '1-0', given_up_until = ''")
        here.redis.flushall()
        read.append(rows_read(here.worker, lambda: check.run_once(at_once=True)))
        here.settle()
        assert here.sequences("A") == [1]
    assert read[1] <= read[0] + 10 < 700


@pytest.mark.extended
@pytest.mark.parametrize("grows", ["other streams", "its own past"])
def test_the_rows_of_a_stream_are_found_by_the_shorter_way(engine, make_relay, monkeypatch, grows):
    monkeypatch.setattr(stream_rows, "_PROBE_OFFSETS", (10, 40, 160, 640, 2560))
    relay = make_relay(engine, [], worker=False, database_pool=1, start=False)
    store = VerificationStore(relay._process.database)
    now = relay._process.database.now()
    add_published(engine, "a_b", 20, hours=2)
    add_published(engine, "a_b", 10, hours=2, with_keys=False)
    add_published(engine, "a-b", 5, hours=2)
    found = []

    def search():
        pages = store.published_in({"a_b": now - timedelta(hours=3)}, now)
        found.append(sum(row.stream_key == "zzol:{a_b:0}" for page in pages for row in page))

    read = []
    for count in (200, 1800):
        stream, hours = ("news", 2) if grows == "other streams" else ("a_b", 48)
        add_published(engine, stream, count, hours=hours)
        read.append(rows_read(relay, search))
    assert found == [30, 30]
    assert read[0] == read[1] < 200


@pytest.mark.extended
@ON_ONE_DATABASE
def test_restore_bytes_goes_to_the_newest_events(deploy):
    here = deploy(restore_bytes=3 * SIZE)
    here.publish("A", 10)
    here.redis.flushall()
    here.publish("A")
    assert here.sequences() == [8, 9, 10, 11]
    loss = here.worker.republish.loss()
    assert "restore_bytes" in loss.why
    assert here.worker.republish(loss.since.replace(tzinfo=UTC), datetime.now(UTC)).restored == 7
    assert here.worker.republish.loss() is None


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("handled", [110, 1100])
def test_restore_bytes_goes_to_what_consumers_need_before_newer_events(deploy, handled):
    here = deploy(Stream(name="room", shards=2, groups=True), restore_bytes=20 * SIZE)
    slow, quick = stream_keys("zzol", "room", 2)
    waiting, busy = sorted("AD", key=lambda name: shard_of(f"room:{name}", 2))
    for key in (slow, quick):
        here.redis.xgroup_create(key, "mail", "0", mkstream=True)
    here.publish(waiting, 16)
    here.publish(busy, handled)
    here.redis.xreadgroup("mail", "one", {quick: ">"}, noack=True)
    here.settle()
    here.redis.flushall()
    here.settle()
    back = [[int(fields["sequence"]) for _, fields in here.redis.xrange(key)] for key in (slow, quick)]
    assert back == [list(range(1, 17)), list(range(handled - 3, handled + 1))]
    assert here.worker.republish.loss().stream_keys == (quick,)


def search_in_small_pages(here, monkeypatch):
    """Empties Redis. The poller runs before each page of the search. Returns how many events were back each time."""
    here.redis.flushall()
    outbox = here.worker._process.outbox
    back = []
    search_page = loss_check._Round._search_page

    def poll_and_search(*arguments):
        outbox.poller.run_once()
        back.append(len(here.sequences()))
        search_page(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(loss_check, "_SEARCH_PAGE_ROWS", 5)
        patch.setattr(loss_check._Round, "_search_page", poll_and_search)
        here.worker._process.recovery.loss_check.run_once(at_once=True)
    here.settle()
    return back


@pytest.mark.extended
@pytest.mark.parametrize(("room_for", "is_sent_early"), [(1000, True), (29, False)])
def test_a_long_search_holds_events_back_only_if_they_may_not_fit(deploy, monkeypatch, room_for, is_sent_early):
    here = deploy(restore_bytes=room_for * SIZE)
    here.publish("A", 30)
    assert search_in_small_pages(here, monkeypatch) == ([0, 5, 10, 15, 20, 25] if is_sent_early else [0] * 6)
    assert here.sequences() == list(range(1 if is_sent_early else 2, 31))


@pytest.mark.extended
@ON_ONE_DATABASE
@pytest.mark.parametrize("late", [1, 8])
def test_no_event_overtakes_one_that_the_search_finds_later(deploy, monkeypatch, late):
    """Each process marks its own events, so the rows of a channel are not always marked in their order."""
    here = deploy()
    here.publish("A", 30)
    execute(here.engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP(6) WHERE sequence = :late", late=late)
    here.settle()
    search_in_small_pages(here, monkeypatch)
    assert here.sequences() == list(range(1, 31))
    assert here.worker.republish.loss() is None


@pytest.mark.extended
@pytest.mark.parametrize("others", [0, 700], ids=["by time", "by id"])
def test_the_sizes_of_a_stream_leave_out_no_row(engine, make_relay, monkeypatch, others):
    monkeypatch.setattr(repair, "_SIZES_BY_TIME", 8)
    monkeypatch.setattr(repair, "_SIZES_BY_ID", 8)
    database = make_relay(engine, [], worker=False, start=False)._process.database
    add_published(engine, "a", 20, hours=2)
    add_published(engine, "a", 10, hours=1, with_keys=False)
    add_published(engine, "ab", 300 + others, hours=1)
    execute(engine, "UPDATE zzol_outbox_event SET payload = '1234567'")
    now = database.now()
    counts, sizes = zip(*repair.RepairStore(database).sizes("a", now - timedelta(hours=3), now), strict=True)
    assert 30 <= sum(counts) < 100
    assert sum(sizes) == 7 * sum(counts)


@ON_ONE_DATABASE
def test_a_search_reads_each_row_once_if_it_scans_for_a_later_stream(engine, make_relay, monkeypatch):
    """A row that is read twice counts twice against ``restore_bytes``."""
    monkeypatch.setattr(stream_rows, "_PROBE_OFFSETS", (10, 40))
    database = make_relay(engine, [], worker=False, start=False)._process.database
    add_published(engine, "quiet", 5, hours=1)
    add_published(engine, "busy", 20, hours=1)
    now = database.now()
    starts = {"quiet": now - timedelta(hours=3), "busy": now - timedelta(hours=2)}
    ids = [row.id for page in VerificationStore(database).published_in(starts, now) for row in page]
    assert len(ids) == len(set(ids)) == 25
