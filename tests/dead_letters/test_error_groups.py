"""Groups of errors that name the event's channel or key."""

import uuid
import zlib
from datetime import datetime

import pytest
from sqlalchemy import create_engine

from tests.support.outbox import STREAMS, TABLES, add_consumer_dead_letter, execute, make_dead, record
from zzol_relay import DeadLetterFilter, migrate
from zzol_relay.base.database.failed_attempts import FailedAttempt, record_attempts
from zzol_relay.base.reporting.error_report import ErrorReport
from zzol_relay.dead_letters.sql.failure_list import CauseFilter

KEYS = ("ABCD", "a", "all", "E1", "7", "x.*(\\E", "방😀", "a:b", str(uuid.UUID(int=2**127 - 1)))


def add_errors(engine, errors):
    for number, (key, error) in enumerate(errors, 1):
        add_consumer_dead_letter(engine, number, channel=f"room:{key}", last_error=error)


def check_groups(relay, engine):
    errors = [(key, f"E170: no wallet in game {key}") for key in KEYS]
    errors += [(key, f"room:{key} is closed") for key in KEYS[:4]]
    # Here a key is a word of the error by chance.
    errors += [(key, "not a number") for key in KEYS[:3]]
    errors += [("A", None), ("B", "")]
    errors += [("other", "E170: no wallet in game ABCD")]
    add_errors(engine, errors)
    letters = relay.consumer_dead_letters
    groups = letters.groups()
    assert [(group.error, group.count) for group in groups] == [
        ("E#: no wallet in game #", 9),
        ("# is closed", 4),
        ("not a number", 3),
        ("", 2),
        ("E170: no wallet in game ABCD", 1),
    ]
    assert [letters.count(DeadLetterFilter(group=group.id)) for group in groups] == [9, 4, 3, 2, 1]
    causes = letters.store.causes(DeadLetterFilter(), offset=0, limit=8, scan_limit=100).causes
    assert [(cause.exception, cause.groups) for cause in causes] == [("E170", groups[::4]), ("", groups[1:4])]
    assert [letters.count(CauseFilter(cause=cause.id)) for cause in causes] == [10, 9]
    counted, first = letters.store.preview("replay", CauseFilter(cause=causes[0].id), max_errors=1, scan_limit=100)
    assert (counted.number, first) == (10, ["E170: no wallet in game ABCD"])
    # The ids that scripts have kept are checksums of the error without its numbers.
    assert groups[2].id == zlib.crc32(b"not a number")
    kept = DeadLetterFilter(group=zlib.crc32(b"E: no wallet in game "))
    assert [each.channel for each in letters.list(kept)] == ["room:7", f"room:{KEYS[-1]}"]
    assert letters.discard(DeadLetterFilter(group=groups[0].id)) == 9
    assert letters.groups()[:3] == groups[1:4]


@pytest.mark.usefixtures("relay_tables")
def test_keys_are_ignored_and_kept_ids_select_the_same_events(producer, engine):
    check_groups(producer, engine)


@pytest.mark.extended
def test_sqlite_has_the_same_groups(make_relay, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/relay.db")
    migrate(engine)
    relay = make_relay(engine, STREAMS)
    check_groups(relay, engine)
    engine.dispose()


@pytest.mark.usefixtures("relay_tables")
def test_a_group_names_its_consumers_and_their_code(producer, engine):
    for number, consumer in enumerate(("billing", "mail", "mail"), 1):
        add_consumer_dead_letter(engine, number, consumer=consumer)
        error = ErrorReport("no", f"{consumer}.py:7 in handle")
        attempt = FailedAttempt(uuid.UUID(int=number).bytes, "key", "orders:o", None, "paid", error, retry_in=60)
        with engine.begin() as connection:
            record_attempts(connection, TABLES, consumer, [attempt])
    for letters in (producer.consumer_dead_letters, producer.retries):
        causes = letters.store.causes(DeadLetterFilter(), offset=0, limit=8, scan_limit=100).causes
        assert [cause.location for cause in causes] == ["mail.py:7 in handle", "billing.py:7 in handle"]
        (group,) = letters.groups()
        assert group.consumers == ("mail", "billing")
        assert group.locations == ("mail.py:7 in handle", "billing.py:7 in handle")


@pytest.mark.usefixtures("relay_tables")
@pytest.mark.parametrize(("error", "shown"), [("room {} is over", "room # is over"), ("room:{} is over", "# is over")])
def test_a_masked_key_is_ignored_too(producer, engine, error, shown):
    masked = error.format("<data>")
    add_errors(engine, [("xy", error.format("xy")), ("data", masked), ("ABCD", masked)])
    letters = producer.consumer_dead_letters
    (group,) = letters.groups()
    assert (group.error, group.count, group.id >= 2**32) == (shown, 3, True)
    assert letters.count(DeadLetterFilter(group=group.id)) == 3
    assert letters.count(DeadLetterFilter(group=zlib.crc32(masked.encode()))) == 2


@pytest.mark.usefixtures("relay_tables")
def test_a_failed_replay_changes_the_age_of_a_letter_but_not_when_it_was_first_seen(producer, engine):
    began = datetime(2020, 1, 1)
    add_consumer_dead_letter(engine, 1, created_at=began, updated_at=began)
    record(producer, engine)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS'")
    producer.recover()
    execute(engine, "UPDATE zzol_relay_failure SET first_at = '2020-01-01'")
    make_dead(engine)
    queues = {"zzol_outbox_event": producer.dead_letters, "zzol_inbox_dead_letter": producer.consumer_dead_letters}
    for table, letters in queues.items():
        assert letters.replay(DeadLetterFilter()) == 1
        execute(engine, f"UPDATE {table} SET status = 'DEAD_LETTER'")
        (group,) = letters.groups()
        (cause,) = letters.store.causes(DeadLetterFilter(), offset=0, limit=1, scan_limit=10).causes
        assert group.first_seen == cause.first_seen == began
        assert group.last_seen > began
        assert letters.count(DeadLetterFilter(older_than=3600)) == 0
