"""The shards of a stream share the scans that find their trimmed entries' rows."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.rows import add_published, rows_read
from tests.support.waiting import wait_until
from zzol_relay.recovery.losses.sql.trimmed_rows import TrimmedRows
from zzol_relay.recovery.losses.sql.verification import VerificationStore

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]

SHARDS = 8


@pytest.fixture
def relay(engine, make_relay):
    add_published(engine, "room", 1200, hours=1)
    execute(engine, f"UPDATE zzol_outbox_event SET stream_key = CONCAT('zzol:{{room:', id MOD {SHARDS}, '}}')")
    return make_relay(engine, [], worker=False, database_pool=1, start=False)


@pytest.fixture
def rows(relay):
    return TrimmedRows(relay._process.database, relay.settings)


def find(rows, shard):
    now_ms = int(time.time() * 1000)
    return rows.find(f"zzol:{{room:{shard}}}", "1-0", f"{now_ms}-0", now_ms)


def row_ids(pages):
    return sorted(row_id for page in pages for row_id in page.values())


def of_shard(engine, shard):
    return column(engine, f"SELECT id FROM zzol_outbox_event WHERE id MOD {SHARDS} = {shard} ORDER BY id")


def find_together(rows):
    with ThreadPoolExecutor(SHARDS) as threads, rows._lock:
        searches = [threads.submit(row_ids, find(rows, shard)) for shard in range(SHARDS)]
        wait_until(lambda: len(rows._waiting) == SHARDS)
    return searches


def test_all_shards_together_read_as_many_rows_as_one(relay, rows, engine):
    searches = []
    alone = rows_read(relay, lambda: row_ids(find(rows, 0)))
    together = rows_read(relay, lambda: searches.extend(find_together(rows)))
    assert [each.result() for each in searches] == [of_shard(engine, shard) for shard in range(SHARDS)]
    assert together < 1.1 * alone


def test_a_search_that_arrives_during_a_scan_misses_nothing(rows, engine):
    early = find(rows, 0)
    first_page = next(early)
    abandoned = find(rows, 1)
    next(abandoned)
    abandoned.close()
    assert row_ids(find(rows, 2)) == of_shard(engine, 2)
    assert row_ids([first_page, *early]) == of_shard(engine, 0)


def test_a_failed_scan_fails_all_its_searches_but_no_later_one(rows, engine, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(VerificationStore, "_read_between", lambda *arguments, **keywords: 1 / 0)
        assert {type(each.exception()) for each in find_together(rows)} == {ZeroDivisionError}
    assert row_ids(find(rows, 0)) == of_shard(engine, 0)
