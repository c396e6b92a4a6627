"""A projection refuses a first start on a trimmed stream, and an older snapshot that lacks lost events."""

import asyncio
import re

import pytest
from sqlalchemy.exc import OperationalError

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, execute
from tests.support.waiting import MAX_WAIT, until, wait_until
from zzol_relay import ConfigurationError, ReshardError, Stream, stream_keys
from zzol_relay.projections import lost_states, shard
from zzol_relay.projections.shard import ProjectionShard
from zzol_relay.projections.sql.history import ProjectionHistory
from zzol_relay.recovery.losses.sql.repair import RepairStore

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]

SHORT_LIVED = Stream("room", retention="1s")
OLDER_DATA = "came back with older data"


@pytest.fixture(autouse=True)
def _no_waits(monkeypatch):
    monkeypatch.setattr(lost_states, "_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(lost_states, "_OPTIONAL_QUERY_SECONDS", MAX_WAIT)
    monkeypatch.setattr(shard, "_GAP_WAIT_SECONDS", 0.0)
    monkeypatch.setattr("zzol_relay.recovery.losses.rules.REPAIR_GRACE_SECONDS", 0.0)


def counting(relay, **options):
    return relay.projection("count", stream="room", state=int, apply=lambda n, _: ((n or 0) + 1, None), **options)


async def count(here, **options):
    """Start the projection, and stop it again."""
    async with here.make(worker=False, start=False) as relay, counting(relay, **options) as counts:
        return await counts.load("A")


async def refusal(here, match, **options):
    """Return the remedy that the refusal names."""
    with pytest.raises(ConfigurationError, match=match) as refused:
        await count(here, **options)
    return {"incomplete_start": re.search('incomplete_start="(.*?)"', str(refused.value))[1]}


def pass_retention(here):
    def now():
        seconds, microseconds = here.redis.time()
        return seconds + microseconds / 1e6

    expired_at = now() + 1.1
    wait_until(lambda: now() > expired_at)


async def lose_two_of_three(here, **options):
    here.publish()
    await count(here, **options)
    here.older.save()
    here.publish(count=2)
    here.older.come_back()


async def test_a_first_start_on_a_trimmed_stream_is_refused_until_that_start_is_accepted(deploy):
    here = deploy(Stream("room"), restore="manual")
    here.publish(count=3)
    here.redis.xtrim(KEY, maxlen=1, approximate=False)
    await refusal(here, "the new projection")
    remedy = await refusal(here, "the new projection")
    # The stream moves on until the remedy is deployed.
    here.publish()
    here.redis.xtrim(KEY, maxlen=1, approximate=False)
    assert await count(here, **remedy) == 1
    assert await count(here) == 1
    here.redis.flushall()
    second = await refusal(here, "is new or was emptied", **remedy)
    assert await count(here, **second) is None


@pytest.mark.extended
async def test_the_first_start_is_decided_for_all_shards_at_once(deploy):
    here = deploy(Stream("room", shards=4))
    keys = stream_keys("zzol", "room", 4)
    here.redis.xadd(keys[-1], {"subject": "room:Z"})
    here.redis.xtrim(keys[-1], maxlen=0, approximate=False)
    for _ in range(2):
        await refusal(here, "the new projection", in_use=lambda key: True)
    assert not any(here.redis.hexists(f"{key}:projection:count:1", "snapshot") for key in keys)
    await count(here, incomplete_version=1)
    here.redis.delete(f"{keys[-1]}:projection:count:1")
    assert await count(here, in_use=lambda key: True) is None


@pytest.mark.parametrize("value", ["2026-01-01T00:00", "yesterday", True])
def test_the_remedy_must_be_a_time_with_a_zone(make_relay, engine, value):
    with pytest.raises(ConfigurationError, match="incomplete_start: must be a time"):
        counting(make_relay(engine, [Stream("room")], start=False), incomplete_start=value)


@pytest.mark.extended
@pytest.mark.regular
async def test_an_older_snapshot_is_refused_until_that_loss_is_accepted(deploy, caplog):
    here = deploy(SHORT_LIVED)
    await lose_two_of_three(here)
    pass_retention(here)
    await refusal(here, OLDER_DATA)
    here.settle()
    remedy = await refusal(here, OLDER_DATA)
    assert await count(here, **remedy) == 1
    assert "snapshot is incomplete" in caplog.text
    here.older.save()
    here.older.come_back()
    assert await count(here) == 1, "a restart that loses nothing needs no remedy"
    await lose_two_of_three(here)
    pass_retention(here)
    await refusal(here, OLDER_DATA, **remedy)


@pytest.mark.release
async def test_resharding_does_not_make_an_older_snapshot_look_complete(deploy):
    here = deploy(SHORT_LIVED)
    await lose_two_of_three(here)
    pass_retention(here)
    here.settle()
    with pytest.raises(ReshardError, match="the projection count:1 has not saved all events"):
        await asyncio.to_thread(here.worker.reshard, "room", 2, timeout=0.01)
    await count(here, **await refusal(here, OLDER_DATA))
    assert await asyncio.to_thread(here.worker.reshard, "room", 2)


@pytest.mark.extended
@pytest.mark.parametrize("is_checked", [False, True])
async def test_it_is_refused_even_after_the_cleanup_has_deleted_the_rows(deploy, monkeypatch, is_checked):
    here = deploy(SHORT_LIVED)
    await lose_two_of_three(here)
    pass_retention(here)
    if is_checked:
        here.settle()
    monkeypatch.setattr(RepairStore, "kept_for", lambda *_: 1.0)
    execute(here.engine, "DELETE FROM zzol_outbox_event")
    await refusal(here, OLDER_DATA)


@pytest.mark.extended
@pytest.mark.parametrize("has_database", [True, False])
async def test_incomplete_version_keeps_the_snapshot_and_marks_it(deploy, caplog, monkeypatch, has_database):
    def fail(*arguments):
        raise OperationalError("", (), Exception(2003, "Can't connect"))

    here = deploy(Stream("room"), restore="manual")
    await lose_two_of_three(here)
    if not has_database:
        monkeypatch.setattr(ProjectionHistory, "unrepaired_entries", fail)
    assert await count(here, incomplete_version=1) == 1
    caplog.clear()
    assert await count(here, incomplete_version=1) == 1
    assert ("snapshot is incomplete" in caplog.text) == has_database


@pytest.mark.extended
async def test_it_starts_if_a_repair_will_resend_the_events(deploy):
    here = deploy(Stream("room"))
    await lose_two_of_three(here)
    assert await count(here) == 1
    here.settle()
    assert await count(here) == 3


@pytest.mark.extended
@pytest.mark.parametrize("left", [0, 1, 3])
async def test_events_that_survived_or_were_merely_trimmed_are_applied(deploy, left):
    here = deploy(Stream("room"), restore="manual")
    here.publish()
    await count(here)
    here.publish(count=2)
    here.redis.xtrim(KEY, maxlen=left, approximate=False)
    here.older.save()
    here.older.come_back()
    assert await count(here) == 3


@pytest.mark.extended
async def test_events_that_are_trimmed_during_the_check_are_applied(deploy, monkeypatch, caplog):
    unrepaired_entries = ProjectionHistory.unrepaired_entries

    def trim_first(*arguments):
        here.redis.xtrim(KEY, maxlen=1, approximate=False)
        return unrepaired_entries(*arguments)

    here = deploy(Stream("room"), restore="manual")
    here.publish()
    await count(here)
    here.publish(count=2)
    here.older.save()
    here.older.come_back()
    monkeypatch.setattr(ProjectionHistory, "unrepaired_entries", trim_first)
    assert await count(here) == 3
    assert "waiting for a process" not in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("has_rows", [False, True])
async def test_a_loss_that_trimming_has_covered_is_refused_unless_its_rows_remain(deploy, monkeypatch, has_rows):
    here = deploy(SHORT_LIVED)
    here.publish()
    await count(here)
    here.publish()
    here.older.save()
    here.publish()
    here.older.come_back()
    pass_retention(here)
    here.settle()
    if not has_rows:
        execute(here.engine, "DELETE FROM zzol_outbox_event")
    await asyncio.to_thread(here.app.publish_sync, "room:B", "t")
    here.redis.xtrim(KEY, maxlen=1, approximate=False)
    monkeypatch.setattr(RepairStore, "kept_for", lambda *_: 1.0)
    remedy = {} if has_rows else await refusal(here, OLDER_DATA)
    assert await count(here, **remedy) == (3 if has_rows else 1)


@pytest.mark.extended
async def test_the_remedy_works_for_a_later_version_once_the_new_redis_has_trimmed(deploy):
    here = deploy(Stream("room"), restore="manual")
    here.publish()
    await count(here, version=2)
    here.redis.flushall()
    remedy = await refusal(here, "is new or was emptied", version=2)
    for _ in range(3):
        await asyncio.to_thread(here.app.publish_sync, "room:A", "t")
    here.redis.xtrim(KEY, maxlen=1, approximate=False)
    assert await count(here, version=2, **remedy) == 2, "the row in the outbox, and the entry that is left"
    with pytest.raises(ConfigurationError, match="can't rebuild"):
        await count(here, version=3, **remedy)


@pytest.mark.extended
async def test_lost_direct_events_are_no_reason_to_refuse(deploy, monkeypatch):
    monkeypatch.setattr(RepairStore, "kept_for", lambda *_: 1.0)
    here = deploy(SHORT_LIVED)
    await count(here)
    here.older.save()
    await asyncio.to_thread(here.app.publish_sync, "room:A", "t")
    here.settle()
    here.older.come_back()
    pass_retention(here)
    here.settle()
    assert await count(here) is None


@pytest.mark.extended
async def test_it_waits_for_a_running_process_that_has_the_lost_events(deploy, monkeypatch, caplog):
    save = ProjectionShard._save

    async def save_late(self, lease, interval):
        return await save(self, lease, interval) if "waiting for a process" in caplog.text else True

    monkeypatch.setattr(lost_states, "_WAIT_SECONDS", MAX_WAIT)
    here = deploy(Stream("room"), restore="manual")
    here.publish()
    await count(here)
    here.older.save()
    monkeypatch.setattr(ProjectionShard, "_save", save_late)
    async with here.make(worker=False, start=False) as relay, counting(relay) as counts:
        here.publish(count=2)
        await until(lambda: counts["A"] == 3)
        here.older.come_back()
        assert await count(here) == 3
