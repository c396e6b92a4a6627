"""Redis URLs as other tools write them. Sentinel with TLS and with passwords."""

import asyncio
from contextlib import suppress
from urllib.parse import quote

import pytest
import redis

from loadtest.harness.sentinel import SentinelServer
from zzol_relay import BrokerUnavailableError, ConfigurationError, Relay
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.redis.connections.sync_client import OpenConnections, connect
from zzol_relay.embedded import RedisServer, free_port

pytestmark = pytest.mark.main_path

PASSWORD = "Sale50%Dec"


def who(url):
    """What Redis knows about a connection for threads, and about one for asyncio."""

    async def ask():
        client = AsyncClient(url, timeout=20)
        try:
            return (await client.execute(("CLIENT", "INFO")))[0].decode()
        finally:
            client.close()

    with connect(url, timeout=20) as client:
        lines = [client.execute_command("CLIENT", "INFO"), asyncio.run(ask())]
    return [dict(field.split("=", 1) for field in line.split()) for line in lines]


@pytest.fixture(scope="module")
def watched(authority):
    """A primary that its Sentinel reaches with TLS. Yields the primary's TLS port, and the Sentinel's two ports."""
    issued = authority.issue("watched")
    tls = {"tls-cert-file": issued.cert, "tls-key-file": issued.key, "tls-ca-cert-file": authority.ca}
    tls = {name: str(path) for name, path in tls.items()} | {"tls-auth-clients": "no"}
    port, sentinel_port = free_port(), free_port()
    with RedisServer(config={**tls, "tls-port": str(port), "requirepass": PASSWORD}) as primary:
        more = (
            *(f"{name} {value}" for name, value in tls.items()),
            f"tls-port {sentinel_port}",
            "tls-replication yes",
            f"sentinel monitor safe 127.0.0.1 {port} 1",
            f"sentinel auth-pass safe {PASSWORD}",
        )
        with SentinelServer(primary, down_after_ms=60_000, more=more) as sentinel:
            with redis.Redis.from_url(sentinel.url) as client:
                client.execute_command("ACL", "SETUSER", "watcher", "on", ">other", "+@all")
                client.execute_command("ACL", "SETUSER", "default", "resetpass", ">of-sentinel")
            yield port, sentinel_port, sentinel.port


@pytest.mark.extended
def test_sentinel_with_tls_and_passwords(watched, authority, sqlite_engine, make_relay):
    port, tls_port, plain_port = watched
    rest = f"://:{quote(PASSWORD)}@127.0.0.1:{{}}/safe/2?ssl_ca_certs={authority.ca}&"
    for url in (
        "sentinel" + rest.format(tls_port) + "ssl=true&sentinel_password=of-sentinel",
        "sentinels" + rest.format(tls_port) + "sentinel_username=watcher&sentinel_password=other",
        "sentinel" + rest.format(plain_port) + "tls=yes&sentinel_ssl=no&sentinelPassword=of-sentinel",
    ):
        assert [(each["laddr"], each["db"]) for each in who(url)] == [(f"127.0.0.1:{port}", "2")] * 2
    assert make_relay(sqlite_engine, redis_url=url, start=False).publish_sync("room:a", "tap", 1)


@pytest.mark.extended
def test_a_sentinel_that_refuses_says_what_to_add(watched, sqlite_engine, make_relay):
    for url, said in (
        (f"sentinel://127.0.0.1:{watched[2]}/safe", "add .sentinel_password="),
        (f"sentinels://127.0.0.1:{watched[1]}/safe", "ssl_ca_certs=/path"),
    ):
        with pytest.raises(BrokerUnavailableError, match=said):
            make_relay(sqlite_engine, redis_url=url, start=False).ping_redis()


@pytest.mark.extended
def test_a_sentinel_with_the_password_of_the_primary():
    with RedisServer(config={"requirepass": "shared"}) as primary:
        with SentinelServer(primary, down_after_ms=60_000, more=("sentinel auth-pass main shared",)) as sentinel:
            with redis.Redis.from_url(sentinel.url) as client:
                client.execute_command("ACL", "SETUSER", "default", "resetpass", ">shared")
            found = who(f"sentinel://:shared@127.0.0.1:{sentinel.port}/main")
        assert [each["laddr"] for each in found] == [f"127.0.0.1:{primary.port}"] * 2


@pytest.mark.parametrize(
    "url",
    [
        "redis://:{password}@{address}/3?ssl=true&{ca}",
        '"VALKEYS://default:{password}@{address}/3/?{ca}&ssl_min_version=TLSv1.2"\r',
        "rediss://{address}?database=3&password={password}&ssl_cert_reqs=CERT_NONE",
    ],
)
def test_spellings_of_one_server(url, watched, authority):
    url = url.format(password=quote(PASSWORD), address=f"127.0.0.1:{watched[0]}", ca=f"ssl_ca_certs={authority.ca}")
    assert [each["db"] for each in who(url)] == ["3", "3"]


@pytest.mark.extended
def test_the_clients_name_counts_for_every_connection(redis_server):
    found = who(f"{redis_server.url}?client_name=game&health_check_interval=7")
    assert [each["name"] for each in found] == ["game", "game"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("end", "db"), [("/main", 0), ("/db1", 0), ("/1/cache", 0), ("/1/2", 12), ("/main?db=3", 3), ("/1?db=2", 2)]
)
def test_an_odd_database_is_refused_with_the_number_that_holds_the_data(redis_server, end, db):
    url = f"redis://127.0.0.1:{redis_server.port}{end}"
    with redis.Redis.from_url(url) as client:
        assert client.client_info()["db"] == db
    with pytest.raises(ConfigurationError, match=f"write only /{db} to keep"):
        who(url)


def test_a_unix_socket(tmp_path_factory):
    path = tmp_path_factory.mktemp("r") / "s"
    with RedisServer(config={"unixsocket": str(path)}):
        assert [each["db"] for each in who(f"unix://{path}?db=4")] == ["4", "4"]


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("sentinel://:hunter2@127.0.0.1/main/db1", "must be a number"),
        ("cluster://:hunter2@127.0.0.1/main", "must be a number"),
        ("rediss://:hunter2@127.0.0.1?ssl_cert_reqs=none&ssl_cert_reqs=required", "twice"),
        ("redis://:hunter2@127.0.0.1?xyzzy=1", "'xyzzy' is unknown here; remove it"),
        ("redis://:hunter2@127.0.0.1?ssl_cert_reqs=none", "needs TLS"),
        ("redis://:hunter2@127.0.0.1?ssl=perhaps", "write true or false"),
        ("rediss://:hunter2@127.0.0.1?ssl=false", "contradicts"),
        ("rediss://:hunter2@127.0.0.1?ssl_cert_reqs=maybe", "use one of 'required'"),
        ("sentinel://:hunter2@127.0.0.1/main?sll=true", "did you mean 'ssl'"),
        ("redis://:12/hunter2@127.0.0.1", "percent-encode"),
        ("redis://:12?hunter2@127.0.0.1", "percent-encode"),
        ("redis://:12?hunter2=x@127.0.0.1", "percent-encode"),
        ("redis://:hunter2@127.0.0.1:1,127.0.0.1:2", "for several hosts"),
        ("redis://:hunter2@127.0.0.1:99999", "port is not valid"),
        ("127.0.0.1:6380,password=hunter2,ssl=True", "use redis://"),
        ("unix://run/redis.sock", "three slashes"),
        ("redis://:hunter2@127.0.0.1?db=3&db=4", "remove the second"),
        ("redis://:hunter2@127.0.0.1?socket_timeout=5", "set redis_timeout"),
        ("redis://:hunter2@127.0.0.1?decode_responses=true", "unknown here"),
        ("sentinel://:hunter2@127.0.0.1/main?xyzzy=1", "unknown here"),
        ("sentinel://:hunter2@127.0.0.1/main/1?db=2", "write only /1 to keep"),
        ("redis://:hunter2@127.0.0.1/0#1", "%23"),
        ("redis://:hunter2%Dec@127.0.0.1", "%25"),
        ("redis://hunter2@127.0.0.1", "a user or a password"),
        ("redis://:hunter2@127.0.0.1?password=other", "remove the option"),
    ],
)
def test_mistakes_are_named_before_anything_connects(url, said, sqlite_url):
    with pytest.raises(ConfigurationError, match=said) as caught:
        Relay(sqlite_url, redis_url=url)
    assert "hunter2" not in str(caught.value)


def test_a_small_pool_in_the_url_leaves_connections_for_the_poller(redis_server):
    with connect(f"{redis_server.url}?max_connections=5", timeout=20) as client:
        reserved = OpenConnections(client)
        for _ in range(20):
            with suppress(redis.RedisError):
                reserved.open()
        assert client.ping()
        assert client.connection_pool.max_connections == 5
