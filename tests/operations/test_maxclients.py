"""Errors and ``status`` name Redis's ``maxclients``, and say how many connections the relay needs."""

import pytest
import redis

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.diagnosis import findings, instance
from zzol_relay import BrokerUnavailableError, Settings, migrate
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.connections.sync_client import connect, exchange
from zzol_relay.embedded import RedisServer, free_port
from zzol_relay.operations.redis.diagnostics import Inspector


@pytest.fixture(scope="module", params=["no", "yes"], ids=["one server", "cluster node"])
def full_url(request):
    config = {"cluster-enabled": request.param, "cluster-port": str(free_port())}
    with RedisServer(config=config) as server, redis.Redis.from_url(server.url) as only_client:
        only_client.config_set("maxclients", 1)
        yield server.url


@pytest.mark.parametrize("login", ["", ":secret@"])
async def test_both_kinds_of_client_name_the_limit(full_url, login):
    url = full_url.replace("://", f"://{login}")
    # The refusal races with the first command.
    for _ in range(20):
        with pytest.raises(BrokerUnavailableError, match=r"maxclients.* 2 for each shard"):
            await AsyncClient(url, timeout=10).execute(("PING",))
        with connect(url, timeout=10) as client:
            (error,) = exchange(client, [("PING",)])
        assert str(error).count("raise maxclients") == 1


@ON_ONE_DATABASE
def test_status_names_the_limit_and_keeps_its_exit_code(full_url, database_url):
    migrate(database_url)
    status = run_cli("status", ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=full_url)
    assert status.code == 3
    assert "Raise maxclients" in status.out
    assert "Bring Redis back" not in status.out


@pytest.mark.extended
def test_a_connected_dashboard_warns_and_estimates_the_need():
    with RedisServer() as server:
        inspector = Inspector(Settings(redis_url=server.url, redis_timeout=5))
        assert findings(redis=inspector.read_state([])) == []
        inspector.servers.single.config_set("maxclients", 1)
        state = inspector.read_state([])
        inspector.close()
    process = instance(declared={"streams": {"room": 128}, "consumers": {"billing": {"stream": "room"}}})
    (finding,) = findings(redis=state, instances=(process,))
    assert (finding.name, finding.level) == ("maxclients", "warning")
    assert "about 276 connections, including 256 for consumers" in finding.advice
