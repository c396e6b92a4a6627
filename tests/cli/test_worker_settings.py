"""Commands that do a worker's job use the workers' settings, unless they are given their own."""

import pytest

from tests.support.cli import run_cli
from tests.support.outbox import STREAMS, execute, record
from tests.support.streams import statuses

TENTH_CLAIM_EXPIRES = (
    "UPDATE zzol_outbox_event SET status = 'IN_PROGRESS', retry_count = 9, due_at = '2020-01-01 00:00:00.000000'"
)


@pytest.mark.parametrize(
    ("is_worker", "env", "status"),
    [(True, {}, "PENDING"), (True, {"ZZOL_MAX_ATTEMPTS": "10"}, "DEAD_LETTER"), (False, {}, "DEAD_LETTER")],
    ids=["dead worker", "own value", "no worker"],
)
def test_recover_uses_the_workers_max_attempts(sqlite_engine, make_relay, cli_env, is_worker, env, status):
    relay = make_relay(sqlite_engine, STREAMS, start=False, mode="polling", worker=is_worker, max_attempts=50)
    record(relay, sqlite_engine, count=1)
    relay.beat()
    execute(sqlite_engine, "UPDATE zzol_relay_instance SET beat_at = datetime('now', '-1 hour')")
    execute(sqlite_engine, TENTH_CLAIM_EXPIRES)
    assert run_cli("recover", **cli_env, **env).out == "recovered 1\n"
    assert statuses(sqlite_engine) == {status: 1}


@pytest.mark.parametrize("settings", [{"restore": "manual"}, {"restore_bytes": 1}], ids=str)
def test_reshard_resends_no_more_than_the_worker_would(sqlite_engine, make_relay, cli_env, redis_client, settings):
    worker = make_relay(sqlite_engine, STREAMS, start=False, mode="polling", **settings)
    record(worker, sqlite_engine, count=3)
    worker.run_once()
    worker.run_once()
    worker.beat()
    redis_client.flushall()
    assert run_cli("reshard", STREAMS[0].name, "7", "--timeout", "0.01", **cli_env).code == 1
    assert statuses(sqlite_engine) == {"PUBLISHED": 3}
    assert worker.republish.loss() is not None
