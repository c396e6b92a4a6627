"""Release 1.2 knows nothing of effective settings. Its processes run beside those that do."""

import pytest

from tests.support.outbox import KEY, column, execute
from tests.support.releases import check_out
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.app.internals import process_of

pytestmark = [pytest.mark.upgrades, pytest.mark.release]

EARLIER = """
    import json, sys
    sys.path.insert(0, sys.argv.pop())
    import zzol_relay
    from zzol_relay import Relay, Stream

    assert zzol_relay.__file__.startswith(sys.path[0])
    database, redis, stream = sys.argv[1:]
    options = {"on_dead_letter": "block", "heartbeat_interval": 0.1, "name": "old"}
    with Relay(database, [Stream(name="room", **json.loads(stream))], redis_url=redis, **options):
        sys.stdin.readline()
"""


@pytest.mark.timeout(300)
def test_beside_release_1_2(tmp_path, run_child, make_relay, sqlite_engine, sqlite_url, redis_server, redis_client):
    check_out("61feab7d", tmp_path)

    def start_earlier(stream, count):
        run_child(EARLIER, sqlite_url, redis_server.url, stream, str(tmp_path))
        wait_until(lambda: column(sqlite_engine, "SELECT name FROM zzol_relay_instance").count("old") == count)

    def trimmed_after():
        return redis_client.hget(f"{KEY}:shard", "retention_ms")

    start_earlier('{"retention": 3600}', 1)
    new = make_relay(sqlite_engine, [Stream(name="room")], heartbeat_interval=0.1)
    assert trimmed_after() == "3600000"
    assert process_of(new).outbox.claims.on_dead_letter == "block"
    new.beat()
    execute(sqlite_engine, "UPDATE zzol_relay_instance SET started_at = '2020-01-01 00:00:00.000000'")
    settings_sync = process_of(new).deployment.settings_sync
    settings_sync.sync(with_redis=False)
    assert settings_sync.read().effective_settings.stored == {"streams.room.groups": False}, (
        "only what the new process names"
    )
    # It writes its own value at its start, and the new process raises that again.
    start_earlier('{"retention": 5}', 2)
    wait_until(lambda: trimmed_after() == "3600000")
