"""Samples of stored blocks, as literal bytes. Never edit a sample: users' servers contain such data."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from zzol_relay import migrate
from zzol_relay.app.internals import process_of

pytestmark = [pytest.mark.upgrades, ON_ONE_DATABASE]

ROW = """
    INSERT INTO zzol_relay_block (id, user_id, channel, ends_at, changed_at, revision, copy_due_at, kept_until)
    VALUES (x'5edf712db35bc1006ade88a556354da3', 'eve', 'room:A', '9999-12-31', '2027-01-05 06:00:00.000001',
        1799128800500000, '2027-01-20 06:00:00', '2027-02-04 06:00:00')
"""
COPIES = {
    '["joe",""]': '9000000000000 1799128800000002 ["joe",""]\t{"ends":253402214400000}',
    '["of 1.11",""]': '9000000000000 1799128800000003 ["of 1.11",""]\t1',
}


def test_rows_and_copies_are_read(engine, make_relay, redis_client):
    migrate(engine)
    execute(engine, ROW)
    redis_client.hset("zzol:{hubs}:blocks", mapping={"": "0123456789abcdef", **COPIES})
    redis_client.zadd("zzol:{hubs}:blocks:ends", dict.fromkeys(COPIES.values(), 0))
    process = process_of(make_relay(engine, start=False))
    process.blocks.run_once()
    found = {each.user: (each.channel, each.until and each.until.year) for each in process.tools.blocks.page()[1]}
    assert found == {"eve": ("room:A", None), "joe": (None, None), "of 1.11": (None, 2255)}
    assert process.tools.blocks.lift("eve", "room:A")
    assert column(engine, "SELECT COUNT(*) FROM zzol_relay_block") == [3]
