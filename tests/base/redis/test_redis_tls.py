"""Redis over TLS: every kind of connection works, and errors say what is wrong without showing a password."""

import asyncio
import logging
import re
import secrets
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import redis

from tests.support.outbox import record
from tests.support.requirements import skip_or_fail
from tests.support.streams import statuses, values
from tests.support.tls import Authority
from tests.support.waiting import MAX_WAIT, until
from zzol_relay import BrokerUnavailableError, ConfigurationError, Event, Relay, Settings
from zzol_relay.base.errors import EmbeddedServiceError
from zzol_relay.base.redis.connections.async_client import AsyncClient
from zzol_relay.base.requirements.server_requirements import evaluate_redis
from zzol_relay.embedded import RedisServer, free_port
from zzol_relay.operations.redis.diagnostics import read_redis
from zzol_relay.telemetry import CircuitChanged

pytestmark = pytest.mark.main_path

PASSWORD = f"p/w@:{secrets.token_hex(6)}"
QUOTED = PASSWORD.replace("/", "%2F").replace("@", "%40").replace(":", "%3A")


@pytest.fixture(autouse=True)
def _few_public_authorities(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """redis-py reads all authorities of the system for each connection, which takes 40 ms. One stands in for them."""
    monkeypatch.setenv("SSL_CERT_FILE", str(Authority(tmp_path, "public").ca))


@pytest.fixture(scope="module")
def tls_redis(authority: Authority) -> Iterator[RedisServer]:
    """A Redis that also listens for TLS. Its clients need a certificate of the authority."""
    server_files = authority.issue("redis")
    config = {
        "tls-port": str(free_port()),
        "tls-cert-file": str(server_files.cert),
        "tls-key-file": str(server_files.key),
        "tls-ca-cert-file": str(authority.ca),
        "tls-auth-clients": "yes",
        "requirepass": PASSWORD,
    }
    try:
        server = RedisServer(config=config).start()
    except EmbeddedServiceError as error:
        # Some builds of Redis have no TLS.
        skip_or_fail(str(error))
    with server:
        yield server


@pytest.fixture
def url(tls_redis: RedisServer, authority: Authority) -> Callable[..., str]:
    with redis.Redis.from_url(tls_redis.url) as client:
        client.flushall()
        config: Any = client.config_get("tls-port")
    mine = authority.issue("client")

    def make(ca: Path = authority.ca, host: str = "127.0.0.1", password: str = QUOTED) -> str:
        files = f"ssl_ca_certs={ca}&ssl_certfile={mine.cert}&ssl_keyfile={mine.key}"
        return f"rediss://:{password}@{host}:{config['tls-port']}/0?{files}"

    return make


def tap(n: int) -> Event:
    return Event("room", "tap", n)


async def test_everything_works_over_tls(url, sqlite_engine, make_relay, tls_redis):
    relay = make_relay(sqlite_engine, redis_url=url(), start=False)
    heard: list[Any] = []
    async with relay:
        async with relay.subscribe("room", lambda stream, found: heard.extend(found)):
            await asyncio.to_thread(record, relay, sqlite_engine)
            await relay.publish(tap(1))
            await asyncio.to_thread(relay.publish_sync, tap(2))
            await until(lambda: len(heard) == 3)
        await asyncio.to_thread(relay.facts.wait_until, lambda: statuses(sqlite_engine) == {"PUBLISHED": 1})
    with redis.Redis.from_url(tls_redis.url, decode_responses=True) as client:
        assert values(client) == [0, 1, 2]
    assert len(heard) == 3
    assert not [change for change in relay.facts.of(CircuitChanged) if change.open]


def complaints(relay: Relay) -> list[str]:
    """The errors of each kind of connection."""
    said = []
    for call in (relay.ping_redis, lambda: relay.publish_sync(tap(1)), lambda: asyncio.run(relay.publish(tap(2)))):
        with pytest.raises(BrokerUnavailableError) as caught:
            call()
        said.append(str(caught.value))
    return said


@pytest.mark.release
def test_errors_say_what_to_do_and_hide_the_password(url, tmp_path, authority, sqlite_engine, make_relay, caplog):
    """For the outbox this is an outage: the relay starts, records events and leaves them to the poller."""
    caplog.set_level(logging.DEBUG)
    empty = tmp_path / "empty.pem"
    empty.touch()
    wrong = {
        r"ssl_ca_certs=/path/to/ca\.pem": url(Authority(tmp_path, "another").ca),
        "put the name it was made for": url(host="localhost"),
        "holds no certificate": url(empty),
        "WRONGPASS": url(password=f"x{QUOTED}"),
    }
    said: list[str] = []
    for number, (hint, bad) in enumerate(wrong.items(), 1):
        relay = make_relay(sqlite_engine, redis_url=bad, worker=False)
        record(relay, sqlite_engine)
        assert statuses(sqlite_engine) == {"PENDING": number}
        assert relay.circuit == "open"
        told = complaints(relay)
        for text in told:
            assert re.search(hint, text), text
        said += [*told, repr(relay.settings)]
    said += [f"{record.getMessage()} {vars(record)}" for record in caplog.records]
    for text in said:
        assert PASSWORD not in text
        assert QUOTED not in text


@pytest.mark.extended
def test_the_check_suggests_tls_for_a_plain_connection_to_a_tls_port(url):
    plain = url().replace("rediss://", "redis://").partition("?")[0]
    failed = evaluate_redis(read_redis(Settings(redis_url=plain)))[0]
    assert "if Redis requires TLS" in failed.fix


@pytest.mark.parametrize("name", ["ssl_ca_certs", "ssl_certfile", "ssl_keyfile"])
def test_a_missing_file_is_named_at_once(name, sqlite_engine):
    with pytest.raises(ConfigurationError, match=f"{name} cannot be read: No such file") as caught:
        Relay(sqlite_engine, redis_url=f"rediss://:secret@127.0.0.1/0?{name}=/nowhere.pem")
    assert "secret" not in str(caught.value)


async def ping(url: str) -> None:
    with closing(AsyncClient(url, timeout=MAX_WAIT)) as client:
        assert await client.execute(("PING",)) == [b"PONG"]


async def test_asyncio_connections_load_the_certificates_only_when_they_change(url, authority, tmp_path):
    ca = tmp_path / "rotated.pem"
    ca.write_bytes(authority.ca.read_bytes())
    rotated = url(ca)
    with mock.patch("ssl.create_default_context", wraps=ssl.create_default_context) as load:
        for _ in range(3):
            await ping(rotated)
    assert load.call_count == 1
    ca.write_bytes(Authority(tmp_path, "another").ca.read_bytes())
    with pytest.raises(BrokerUnavailableError, match="CERTIFICATE_VERIFY_FAILED"):
        await ping(rotated)
    authority.ca.with_name("next.pem").write_bytes(authority.ca.read_bytes())
    authority.ca.with_name("next.pem").replace(ca)
    await ping(rotated)


async def test_a_url_does_not_inherit_the_weaker_checks_of_another(url):
    strict = url(host="localhost")
    await ping(f"{strict}&ssl_check_hostname=false")
    with pytest.raises(BrokerUnavailableError, match="Hostname mismatch"):
        await ping(strict)


async def test_one_file_may_hold_the_certificate_and_its_key(url, authority, tmp_path):
    issued = authority.issue("combined")
    both = tmp_path / "both.pem"
    both.write_bytes(issued.cert.read_bytes() + issued.key.read_bytes())
    await ping(url().partition("&ssl_certfile")[0] + f"&ssl_certfile={both}")
