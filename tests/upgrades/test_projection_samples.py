"""Samples of what tells a projection of a loss. Never edit a sample: users' servers contain such data."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import execute
from zzol_relay import ConfigurationError, Stream, migrate

pytestmark = [pytest.mark.upgrades, ON_ONE_DATABASE]

HAS_RUN = "INSERT INTO zzol_relay_duty (name, holder) VALUES ('projection:30d710d72bbddddd3abe', '5f0c1e9a7b3d2c48')"
LOST_WITNESS = """
    INSERT INTO zzol_relay_shard (stream_key, epoch, witness, kept_from, given_up_until, left_out, group_names)
    VALUES ('zzol:{room:0}', '5f0c1e9a', ' ', '1577923200000-0', '1577836740000-0',
        '[["1577836800000-0","1577836800000-0"]]', '{}')
"""
PUBLISHED_IN_2020 = """
    UPDATE zzol_outbox_event SET status = 'PUBLISHED', due_at = '2020-01-01', stream_entry_id = '1577836800000-0'
"""


@pytest.mark.parametrize(
    "evidence",
    [[PUBLISHED_IN_2020], ["DELETE FROM zzol_outbox_event", LOST_WITNESS]],
    ids=["an outbox row", "an expired witness"],
)
async def test_a_projection_that_ran_in_another_redis_is_refused(evidence, engine, make_relay, monkeypatch):
    monkeypatch.setattr("zzol_relay.projections.lost_states._WAIT_SECONDS", 0.0)
    migrate(engine)
    relay = make_relay(engine, [Stream("room")], start=False, worker=False, mode="polling")
    with relay.begin(engine) as connection:
        relay.record(connection, "room:A", "scored", 10)
    for statement in (HAS_RUN, *evidence):
        execute(engine, statement)
    async with relay:
        with pytest.raises(ConfigurationError, match="lost its states"):
            await relay.projection("totals", stream="room", state=int, apply=lambda total, entry: (1, None)).start()
