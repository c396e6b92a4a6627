"""A loss in Redis that meets what an earlier loss, an outage or a long silence has left behind."""

from unittest import mock

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, column, execute, record
from zzol_relay import Stream
from zzol_relay.recovery.losses.redis.verification import Verifier
from zzol_relay.recovery.losses.repair import Repair
from zzol_relay.recovery.losses.sql.verification import VerificationStore

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

WITH_GROUPS = Stream(name="room", groups=True)


@pytest.fixture
def behind(deploy):
    """Makes a deployment with a consumer group that has read nothing."""

    def behind(stream=WITH_GROUPS, **settings):
        here = deploy(stream, **settings)
        here.redis.xgroup_create(KEY, "behind", "0", mkstream=True)
        return here

    return behind


def add_old_entry(here):
    """Of two days ago. The outbox has no row of it."""
    fields = {"id": "old", "type": "t", "subject": "room:old", "data": "1"}
    here.redis.xadd(KEY, fields, id=f"{(here.redis.time()[0] - 2 * 86400) * 1000}-0")


@pytest.mark.extended
@pytest.mark.parametrize("restore", ["auto", "manual"])
def test_a_loss_that_was_left_to_the_operator_does_not_hide_a_larger_one(behind, restore):
    here = behind(**{"restore": restore} if restore == "manual" else {})
    here.publish("A", 3)
    here.older.save()
    here.publish("B")
    with mock.patch.object(Repair, "_refusal", return_value="it is too large"):
        here.older.come_back()
        here.settle()
    assert here.worker.republish.dismiss() == 1

    here.redis.flushall()
    here.settle()
    assert (here.worker.republish.loss() is not None) == (restore == "manual")
    assert (here.sequences("A"), here.sequences("B")) == ([] if restore == "manual" else [1, 2, 3], [])


@pytest.mark.extended
def test_a_copy_from_before_a_repair_has_the_events_under_their_former_ids(behind):
    here = behind()
    here.publish("A", 3)
    # The deduplication window ends.
    here.redis.delete(*here.redis.keys(f"{KEY}:seen:*"))
    here.older.save()
    here.redis.flushall()
    here.publish("A", 2)
    here.older.come_back()
    here.publish("A")
    assert (here.sequences(), here.worker.republish.loss()) == ([1, 2, 3, 4, 5, 6], None)
    here.redis.flushall()
    here.publish("A")
    assert (here.sequences(), here.worker.republish.loss()) == ([1, 2, 3, 4, 5, 6, 7], None)


@pytest.mark.extended
def test_a_quiet_shard_does_not_make_the_repair_read_the_whole_outbox(behind, monkeypatch):
    here = behind()
    other = here.make([Stream(name="busy")], worker=False, mode="polling", start=False)
    other.run_once()
    add_old_entry(here)
    here.redis.xreadgroup("behind", "one", {KEY: ">"}, noack=True)
    here.record("A", 50)
    old = "stream_key = 'zzol:{busy:0}', status = 'PUBLISHED', stream_entry_id = '1-0'"
    execute(here.engine, f"UPDATE zzol_outbox_event SET {old}, due_at = due_at - INTERVAL 5 HOUR")
    here.settle()
    read, published = [], VerificationStore.published

    def counted(*arguments):
        for page in published(*arguments):
            read.extend(page)
            yield page

    monkeypatch.setattr(VerificationStore, "published", counted)
    here.redis.flushall()
    here.settle()
    assert len(read) == 0


@pytest.mark.extended
def test_no_alert_for_old_entries_that_have_survived(deploy):
    """The outbox has no row from before the loss, because the stream has only had direct events."""
    here = deploy(Stream(name="room", retention=0))
    add_old_entry(here)
    here.app.publish_sync("room:A", "t")
    here.older.save()
    here.publish("A")
    here.older.come_back()
    here.settle()
    assert (here.sequences(), here.worker.republish.loss()) == ([None, 1], None)


@pytest.mark.extended
def test_old_entries_that_are_lost_while_their_server_is_unavailable_are_reported(behind):
    """As on a cluster, where the check goes on with the other shards."""
    here = behind()
    here.make([Stream(name="other")], worker=False, start=False).run_once()
    add_old_entry(here)
    here.settle()
    app = here.make(worker=False)
    record(app, here.engine, "A")
    app.stop()
    ask = Verifier._execute

    def without_the_shard(verifier, commands):
        return ask(verifier, {key: each for key, each in commands.items() if key != KEY})

    with mock.patch.object(Verifier, "_execute", without_the_shard):
        here.settle()
    assert "unverified" in column(here.engine, f"SELECT witness FROM zzol_relay_shard WHERE stream_key = '{KEY}'")[0]
    here.redis.flushall()
    here.settle()
    assert here.sequences() == [1]
    assert "older than the outbox keeps" in getattr(here.worker.republish.loss(), "why", "")
