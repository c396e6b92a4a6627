"""Each alert fires for its real cause, and its runbook ends it.

To add the alert ``Name``, write its rule in docs/alerts.yml, its section in docs/operations.md, and ``test_Name`` here:

1. ``start()`` processes, cause the problem, and wait until it has happened.
2. ``prometheus.expect("Name", after=5)``: five minutes later, this alert fires and no other.
3. ``runbook.run()`` for each block of commands. Check what they print, and do what the text says.
4. ``prometheus.expect(after=5)``: nothing fires any more.
"""

import shutil

import pytest

from tests.support.outbox import STREAMS
from tests.support.prometheus import Prometheus
from tests.support.requirements import skip_or_fail
from tests.support.runbooks import Runbook
from tests.support.waiting import wait_until
from zzol_relay import Relay, migrate


@pytest.fixture(scope="session")
def _database_kind() -> str:
    """Only MariaDB, because the alerts do not depend on the kind of server."""
    return "mariadb"


@pytest.fixture
def prometheus(tmp_path, monkeypatch):
    """Prometheus's ``promtool``, which evaluates the alert rules."""
    if shutil.which("promtool") is None:
        skip_or_fail("no promtool on PATH; loadtest/harness/prepare.sh installs it")
    # On a busy machine, a scrape must not take a slow database for a dead one.
    monkeypatch.setattr(Relay.gauges, "__defaults__", (30.0,))
    return Prometheus(tmp_path)


@pytest.fixture
def start(prometheus, engine, make_relay, monkeypatch):
    """``start(name, streams, handler, **options)`` starts a relay that is scraped. It is a worker by default.

    With ``handler``, it runs the consumer ``ranking``. ``declare`` are other arguments of ``Relay.consumer``.
    """
    migrate(engine)
    monkeypatch.setattr("zzol_relay.consumers.shard_reader._MAX_POLL_SECONDS", 0.2)

    def start(name="app", streams=STREAMS, handler=None, declare=None, **options):
        quick = {"poller_delay": 0.3, "heartbeat_interval": 0.1, "consumer_lease": 10.0, "redis_timeout": 5.0}
        # While promtool runs, it blocks the event loop of the test's subscriptions.
        quick["subscription_timeout"] = 600.0
        relay = make_relay(engine, streams, name=name, start=False, **quick | options)
        if handler is not None:
            relay.consumer(**{"name": "ranking", "stream": "room"} | (declare or {}))(handler)
        prometheus.add(relay)
        # Behind the metrics: a test that has waited for a fact finds it counted.
        relay._process.observers.remove(relay.facts)
        relay.observe(relay.facts)
        relay.start()
        wait_until(lambda: relay.health().ready)
        relay.facts.wait_for_beats("heartbeat", 1)
        return relay

    return start


@pytest.fixture
def stop(prometheus):
    """``stop(relay)`` stops a relay. Its metrics disappear."""

    def stop(relay):
        del prometheus.targets[relay.name]
        relay.stop()

    return stop


@pytest.fixture
def runbook(request, prometheus, database_url, redis_server, run_child, monkeypatch):
    """The runbook of the alert that the test is named after. The test must fire the alert and run all commands."""
    # On a busy machine, "zzol-relay status" must not take a slow database for a dead one.
    monkeypatch.setattr("zzol_relay.operations.sampler._TIMEOUT_SECONDS", 30.0)
    alert = request.node.originalname.removeprefix("test_")
    runbook = Runbook(alert, {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}, run_child)
    failed = request.session.testsfailed
    yield runbook
    if request.session.testsfailed == failed:
        assert alert in prometheus.fired
        assert not runbook.blocks, "the test did not run these commands"
