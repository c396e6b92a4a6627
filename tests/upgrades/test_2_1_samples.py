"""Samples of what release 2.1 has added to the stored data. Later releases must read them.

Never edit a sample: users' servers contain such data.
"""

import json

import pytest

from tests.support.consumers import KEY, ORDERS
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import add_consumer_dead_letter, column, execute
from tests.support.releases import PREVIOUS, check_out
from tests.support.timeouts import relaxed_settings
from zzol_relay import migrate, sql_api
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.consumers.redis.token_bucket import TokenBucket
from zzol_relay.operations.sql.history import HistoryStore
from zzol_relay.operations.statistics.history import Period, read_history

pytestmark = [pytest.mark.upgrades, ON_ONE_DATABASE]

NOW = 1798918200.0
HISTORY = (
    b'{"hour":499699,"sources":{},"incidents":[[1798916500.5,1798916532.1,true,"refused",false,["5f0c1e9a"],2]],'
    b'"database_incidents":[[1798917000.0,1798917040.0,false,"frozen",true,[],0]]}'
)
HEARTBEAT = (
    b'{"stream_conflict":"a copy","rate_limited":{"billing":"20/s"},"settings":{"consumers.billing.rate":"20/s"}}'
)
TIMELINE = '{"origin":"a1","count":3,"checked_to":9,"location":"5f0c1e9a7b3d"}'
DEPLOYMENT = '{"id":"d1","database":"game on db:3306","source":"shop","process":"p1","at":9,"stopped":true}'
ROWS = (
    "INSERT INTO zzol_relay_duty (name, holder) VALUES ('projection:30d710d72bbddddd3abe', '5f0c1e9a7b3d2c48')",
    """INSERT INTO zzol_inbox_checkpoint (consumer, channel, last_sequence, updated_at, last_applied, applied_as_of)
    VALUES ('billing', 'orders:A', 3, UTC_TIMESTAMP(), 3, 3)""",
    """INSERT INTO zzol_relay_job (id, action, actor, expected, moved, state, error, stop_requested_by, started_at,
        active_at)
    VALUES ('5f0c1e9a7b3d2c485f0c1e9a', 'consumer-replay', 'ann', 1, 1, 'done', '', '', NOW(), NOW())""",
    """INSERT INTO zzol_relay_job_item (job_id, position, letters, letter_id, event_id, channel, consumer, event_type,
        cause, outcome, reason, other_actor, waits_for, created_at)
    VALUES ('5f0c1e9a7b3d2c485f0c1e9a', 0, 1, 17, NULL, 'orders:B', 'billing', 'paid', 'KeyError', 'declined', '',
        'dead letter 12', NULL, NOW())""",
)
OLD = f"""
    import json
    import sys
    sys.path.insert(0, sys.argv.pop())
    import msgspec
    import zzol_relay
    from zzol_relay import Relay, sql_api
    from zzol_relay.app.internals import process_of
    from zzol_relay.base.deployment.redis.deployments import Deployment
    from zzol_relay.base.deployment.sql.instances import InstanceStore
    from zzol_relay.dead_letters.sql.job_results import JobResults
    from zzol_relay.dead_letters.sql.jobs import JobStore
    from zzol_relay.operations.sql.history import HistoryStore
    from zzol_relay.operations.statistics.history import Period, read_history
    from zzol_relay.recovery.failover.timeline import Timeline

    assert zzol_relay.__file__.startswith(sys.path[0])
    url, redis = sys.argv[1:]
    relay = Relay(url, redis_url=redis)
    database = process_of(relay).database
    relay.cleanup()
    HistoryStore.now = lambda store: {NOW}
    incidents = read_history(database, Period(steps=1, hours_per_step=1)).incidents
    read = dict(
        incidents=sorted(each.began for each in incidents),
        settings=[dict(each.heartbeat.settings) for each in InstanceStore(database).all()],
        origin=msgspec.json.decode({TIMELINE!r}, type=Timeline).origin,
        source=msgspec.json.decode({DEPLOYMENT!r}, type=Deployment).source,
        job=JobResults(database).totals(JobStore(database).get("5f0c1e9a7b3d2c485f0c1e9a")),
        errors=[each.last_error for each in relay.consumer_dead_letters.list()],
        faults_of_procedures=sql_api.problems(url),
    )
    print("read", json.dumps(read), flush=True)
"""


@pytest.fixture
def samples(engine, database, redis_client):
    """Migrate the database, and store the samples."""
    migrate(engine)
    for row in ROWS:
        execute(engine, row)
    history = "INSERT INTO zzol_relay_duty (name, holder, progress) VALUES ('history:0739', '0123456789abcdef', :hour)"
    execute(engine, history, hour=HISTORY)
    InstanceStore(database).beat(bytes(16), "app:1", "2.1.0", "app", "closed", {})
    execute(engine, "UPDATE zzol_relay_instance SET counters = :counters", counters=HEARTBEAT)
    add_consumer_dead_letter(engine, 1, channel="orders:A", sequence=2, replays=1, last_error="KeyError: iban")
    redis_client.hset(f"{KEY}:group:billing:rate", mapping={"tokens": "3.25", "at": "4102444800.000001"})


def test_an_incident_has_its_reason_and_outcome(samples, database, monkeypatch):
    monkeypatch.setattr(HistoryStore, "now", lambda store: NOW)
    incidents = read_history(database, Period(steps=1, hours_per_step=1)).incidents
    assert {each.server: (each.reason, each.is_open, each.epochs, each.resent) for each in incidents} == {
        "Redis": ("refused", False, {"5f0c1e9a"}, 2),
        "Database": ("frozen", True, set(), 0),
    }


def test_a_declined_letter_with_its_own_error_is_overtaken(samples, engine, make_relay):
    (letter,) = make_relay(engine, [ORDERS], start=False).consumer_dead_letters.list()
    assert (letter.last_error, letter.overtaken) == ("KeyError: iban", True)


def test_a_heartbeat_names_its_rates(samples, database):
    (heartbeat,) = (each.heartbeat for each in InstanceStore(database).all())
    assert (heartbeat.rate_limited, heartbeat.settings) == ({"billing": "20/s"}, {"consumers.billing.rate": "20/s"})


async def test_a_rate_continues_from_its_bucket(samples, redis_server):
    """The bucket's time is in the future, as after Redis's clock was set back."""
    bucket = TokenBucket(relaxed_settings(redis_url=redis_server.url), KEY, "billing", 500)
    try:
        assert await bucket.draw(10, 1.0) == (10, pytest.approx((10 - 3.25) / 500, abs=1e-5))
    finally:
        bucket.close()


def test_the_previous_release_reads_and_keeps_them(samples, engine, database_url, redis_server, run_child, tmp_path):
    sql_api.install(engine, [ORDERS])
    check_out(PREVIOUS, tmp_path)
    child = run_child(OLD, database_url, redis_server.url, str(tmp_path))
    assert json.loads(child.wait_for_line("read ", 60).removeprefix("read ")) == {
        "incidents": [1798916500.5, 1798917000.0],
        "settings": [{"consumers.billing.rate": "20/s"}],
        "origin": "a1",
        "source": "shop",
        "job": {"held": 1},
        "errors": ["KeyError: iban"],
        "faults_of_procedures": [],
    }
    assert column(engine, "SELECT COUNT(*) FROM zzol_relay_duty WHERE name LIKE 'projection:%'") == [1]
