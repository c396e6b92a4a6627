"""Release 2.1 checks for losses and finishes a resharding that this version has sealed."""

from unittest import mock

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, record
from tests.support.releases import check_out
from zzol_relay import Stream, stream_keys
from zzol_relay.reshard.redis.shards import ShardMover

pytestmark = [
    pytest.mark.upgrades,
    pytest.mark.release,
    ON_ONE_DATABASE,
    pytest.mark.timeout(240),
    pytest.mark.usefixtures("relay_tables"),
]

OPERATOR = """
import os
import zzol_relay
from sqlalchemy import create_engine

relay = zzol_relay.Relay(create_engine(os.environ["DATABASE_URL"]), [], redis_url=os.environ["REDIS_URL"], worker=False)
relay.run_once()
relay.reshard("room", 2)
print("done", zzol_relay.__file__, flush=True)
"""


class Killed(BaseException):
    """The command cleans nothing up after it."""


def test_the_release_finishes_a_sealed_change_and_later_losses_are_repaired(
    engine, make_relay, redis_server, redis_client, run_child, tmp_path
):
    relay = make_relay(engine, [Stream("room")], worker=False, mode="polling", start=False)
    for room in "ABCDEF":
        record(relay, engine, room)
    relay.run_once()
    with mock.patch.object(ShardMover, "install", side_effect=Killed), pytest.raises(Killed):
        relay.reshard("room", 2)

    check_out("9e0873b9", tmp_path)
    (tmp_path / "command.py").write_text(OPERATOR)
    url = engine.url.render_as_string(hide_password=False)
    old = run_child(tmp_path / "command.py", DATABASE_URL=url, REDIS_URL=redis_server.url, PYTHONPATH=str(tmp_path))
    assert str(tmp_path) in old.wait_for_line("done", 120)
    assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_event WHERE former_entry_ids IS NOT NULL") == [0]

    redis_client.flushall()
    relay.run_once()
    assert sum(map(redis_client.xlen, stream_keys("zzol", "room", 2))) == 6
