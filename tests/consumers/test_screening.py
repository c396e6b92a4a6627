"""The check for lost commits takes one statement for all shards, and looks up the events only if something is amiss."""

import uuid
from datetime import datetime
from unittest.mock import Mock

import msgspec
import pytest
from sqlalchemy import event, select

from tests.support.databases import ON_MARIADB_11_TOO, TABLES
from tests.support.rows import add_published
from tests.support.undone import add_undone
from zzol_relay import Settings
from zzol_relay.base.redis.entry import Entry
from zzol_relay.consumers.data_loss.bookmark import Bookmark, CommitWatermark
from zzol_relay.consumers.data_loss.undone import Screened, UndoneCheck
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.sql.bookmarks import BookmarkStore
from zzol_relay.recovery.failover.sql.store import TIMELINE
from zzol_relay.recovery.failover.timeline import Timeline

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_MARIADB_11_TOO]

SHARDS = ("first", "second", "third")


def received(shard, number, event_id, sequence, origin="ours"):
    fields = [b"id", str(event_id).encode(), b"zzolorigin", origin.encode()]
    if sequence is not None:
        fields += [b"sequence", b"%d" % sequence]
    return Received(shard, f"{number + 1}-0", Entry(f"{number + 1}-0", fields))


class Shards:
    """Three shards, whose entries no scan has checked. One without an outbox row is therefore in doubt."""

    def __init__(self, engine, database):
        self.engine = engine
        self.statements = 0
        settings = Settings.load({}, redis_url="redis://127.0.0.1")
        self.bookmarks = {key: Bookmark(Mock(), None, None, settings, str) for key in SHARDS}
        self.groups = [Mock(key=key, **{"predates_rewind.return_value": False}) for key in SHARDS]
        databases = Mock(**{"all.return_value": []})
        self._check = UndoneCheck(BookmarkStore(database, "billing"), self.bookmarks, self.groups, databases, str, 60)
        timeline = msgspec.json.encode(Timeline(origin="ours", count=1, checked_to=0))
        with engine.begin() as connection:
            connection.execute(TABLES.lease.insert().values(name=TIMELINE, progress=timeline))

    def record(self, count):
        """Return entries for this many new events with a key, and as many without."""
        for with_keys in (True, False):
            add_published(self.engine, "orders", count, hours=0, with_keys=with_keys)
        c = TABLES.outbox.c
        with self.engine.connect() as connection:
            rows = connection.execute(select(c.event_id, c.sequence).order_by(c.id)).all()
        return [
            received(SHARDS[number % 3], number, uuid.UUID(bytes=event_id), sequence)
            for number, (event_id, sequence) in enumerate(rows)
        ]

    def screen(self, entries):
        sent = []
        with self.engine.connect() as connection:
            event.listen(connection, "before_cursor_execute", lambda *arguments: sent.append(arguments))
            screened = self._check.screen(connection, entries)
        self.statements = len(sent)
        return screened


@pytest.fixture
def shards(engine, database):
    return Shards(engine, database)


def keys_of(entries):
    return {(one.key, one.id) for one in entries}


@pytest.mark.parametrize("count", [3, pytest.param(1600, marks=pytest.mark.extended)])
def test_intact_entries_need_one_statement(count, shards):
    entries = shards.record(count)
    repeated = received("first", 9000, entries[0].event_id, 1)
    direct = received("second", 9001, uuid.uuid4(), 7, origin="")
    assert shards.screen([*entries, repeated, direct]) == Screened()
    assert shards.statements == 1


@pytest.mark.parametrize(
    ("event_number", "sequence"),
    [(None, 1), (None, None), (0, 2), (0, None), (3, 1)],
    ids=["no row", "no row or key", "another sequence number", "no sequence number", "a row without a key"],
)
def test_an_entry_that_matches_no_row_is_in_doubt(event_number, sequence, shards):
    entries = shards.record(3)
    event_id = uuid.uuid4() if event_number is None else entries[event_number].event_id
    lost = received("first", 9000, event_id, sequence)
    assert shards.screen([*entries, lost]) == Screened(in_doubt=keys_of([lost]))


def test_a_listed_entry_is_undone_although_it_has_a_row(shards, engine):
    entries = shards.record(3)
    add_undone(engine, 1, event_id=uuid.UUID(entries[4].event_id).bytes, entry_id=entries[4].id)
    assert shards.screen(entries) == Screened(undone=keys_of([entries[4]]))


@pytest.mark.parametrize("fault", ["lost event", "lost offset", "known loss", "rewind"])
def test_a_shards_lost_commits_put_only_its_entries_in_doubt(fault, shards):
    entries = shards.record(3)
    bookmark = shards.bookmarks["second"]
    if fault == "lost event":
        bookmark.watermark = CommitWatermark(committed=(uuid.uuid4(),))
    elif fault == "lost offset":
        bookmark.watermark = CommitWatermark(saved_at=datetime(2026, 1, 31))
    elif fault == "known loss":
        bookmark.is_suspect = True
    else:
        shards.groups[1].predates_rewind.return_value = True
    assert shards.screen(entries) == Screened(in_doubt=keys_of(one for one in entries if one.key == "second"))
    assert bookmark.is_suspect is (fault != "rewind")


@pytest.mark.extended
def test_entries_of_another_database_waste_no_statement(shards):
    ours = shards.record(3)
    theirs = [received("first", 9000, uuid.uuid4(), 1, origin="theirs")]
    counts = []
    for entries in (theirs, theirs, ours, ours):
        assert shards.screen(entries) == Screened()
        counts.append(shards.statements)
    assert counts == [4, 3, len(SHARDS), 1]
