"""What release 2.2 stores, and 2.1's failures of tasks that refund. Never edit a sample: users have such data."""

import pytest
from sqlalchemy import text

from tests.support.consumers import FAST, ORDERS, add_entry, add_replays
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import GiveUp, Settings, migrate
from zzol_relay.hub.private_data.private_fields import PrivateFields
from zzol_relay.reshard.sql import ReshardStore

pytestmark = [pytest.mark.upgrades, pytest.mark.regular, ON_ONE_DATABASE]

EVENT_ID = "5edf712d-b35b-c100-6ade-88a556354da3"
FAILURE = """
    INSERT INTO zzol_relay_failure (event_id, consumer, stream_key, channel, sequence, event_type, status, attempts,
        attempt_times, last_error, location, traceback, first_at, last_at, next_at, give_up_error,
        attempts_without_success)
    VALUES (x'5edf712db35bc1006ade88a556354da3', 'billing', 'zzol:{{orders:0}}', 'orders:A', 1, 'order.paid', 'ENDED',
        2, '1767225600 1767225601', 'OSError: closed', 'app.py:21 in pay', '', UTC_TIMESTAMP(), UTC_TIMESTAMP(),
        '2026-01-01', {give_up_error}, {count})
"""
SEALED_SHARD = """
    INSERT INTO zzol_relay_shard (stream_key, epoch, kept_from, given_up_until, left_out)
    VALUES ('zzol:{room:0}', '5f0c1e9a', '1767225700000-4', '1767225700000-4',
        '[["1767225610000-0","1767225610000-0"],["1767225600000-0","1767225700000-3"]]')
"""
GAVE_UP = "'GiveUp: refused'"
REFUND_FAILED = "GiveUp: refused; then on_give_up failed: TimeoutError: late"


@pytest.fixture
def run(engine, make_relay):
    """Starts a task whose bank refuses, and returns what it did, and the status and error of its dead letter."""
    migrate(engine)
    effects = []

    def pay(event):
        effects.append("call")
        raise GiveUp("refused again")

    def refund(session, event, error):
        effects.append(f"refund for {error}")

    def run():
        relay = make_relay(engine, [ORDERS], start=False, **FAST)
        relay.task("billing", stream="orders", on_give_up=refund, compensates=True)(pay)
        relay.start()
        settled = "SELECT CONCAT(status, ' ', last_error) FROM zzol_inbox_dead_letter WHERE status != 'PENDING'"
        wait_until(lambda: column(engine, settled))
        return effects, column(engine, settled)[0]

    return run


@pytest.mark.parametrize(
    ("give_up_error", "count", "error", "effects", "letter"),
    [
        ("NULL", "NULL", "OSError: closed", ["call"], "an earlier call may have succeeded"),
        (GAVE_UP, "NULL", REFUND_FAILED, ["refund for GiveUp: refused"], "COMPENSATED"),
        (GAVE_UP, "NULL", "OSError: closed", [], "no call and no refund"),
        ("NULL", "2", "OSError: closed", ["call", "refund for GiveUp: refused again"], "COMPENSATED"),
        ("NULL", "1", "OSError: closed", ["call"], "an earlier call may have succeeded"),
        ("NULL", "-1", "KeyError: receipt", ["call"], "an earlier call may have succeeded"),
        (GAVE_UP, "2", "GiveUp: refused", ["refund for GiveUp: refused"], "COMPENSATED"),
        (GAVE_UP, "-1", REFUND_FAILED, [], "no call and no refund"),
    ],
    ids=[
        "2.1",
        "2.1, whose refund failed",
        "2.1, replayed after its refund failed",
        "no success",
        "no success, and then a failure in 2.1",
        "a success",
        "a refund has begun",
        "a success that overlapped the refund",
    ],
)
def test_a_replay_never_both_pays_and_refunds(give_up_error, count, error, effects, letter, run, engine):
    execute(engine, FAILURE.format(give_up_error=give_up_error, count=count))
    add_replays(engine, [("A", 1)], id=EVENT_ID)
    execute(engine, f"UPDATE zzol_inbox_dead_letter SET last_error = '{error}'")
    done, stored = run()
    assert done == effects
    assert letter in stored


def test_a_letter_without_a_stored_failure_is_not_refunded(run, engine):
    add_replays(engine, [("A", 1)])
    done, stored = run()
    assert done == ["call"]
    assert stored == "DEAD_LETTER GiveUp: refused again; not refunded, because an earlier call may have succeeded"


@pytest.mark.parametrize(("give_up_error", "effects"), [("NULL", ["call"]), (GAVE_UP, ["refund for GiveUp: refused"])])
def test_a_retry_from_2_1_is_refunded_only_if_its_refund_has_begun(give_up_error, effects, run, engine, redis_client):
    execute(engine, FAILURE.format(give_up_error=give_up_error, count="NULL"))
    add_entry(redis_client, "A", 1, id=EVENT_ID, sequence=1)
    done, _ = run()
    assert done == effects


def test_undoing_a_seal_keeps_the_range_of_a_lost_witness(relay_tables, engine, database):
    execute(engine, SEALED_SHARD)
    ReshardStore(database).undo_seal(["zzol:{room:0}"])
    assert column(engine, "SELECT given_up_until FROM zzol_relay_shard") == ["1767225600000-0"]
    assert column(engine, "SELECT left_out FROM zzol_relay_shard") == [b'[["1767225610000-0","1767225610000-0"]]']


async def test_the_former_names_of_a_private_field_stay_private(engine, database):
    migrate(engine)
    row = r'{"values":{"streams.room.per_user":"cards","streams.room.per_user_names":"[\"cards\",\"hands\"]"}}'
    with engine.begin() as connection:
        insert = "INSERT INTO zzol_relay_duty (name, holder, progress) VALUES ('settings', '0123456789abcdef', :row)"
        connection.execute(text(insert), {"row": row})
    fields = PrivateFields(database, Settings(), list)
    await fields.read()
    assert fields.of("room") == {"cards", "hands"}
