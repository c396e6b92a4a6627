"""The relay's connection is never weaker than that of the application, however that asks for TLS.

The installed driver is the reference. ``make test-tls`` runs this file with the oldest and the newest drivers.
"""

import asyncio
import ssl

import pytest
from sqlalchemy import NullPool, create_engine, event, make_url, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from tests.support.requirements import require_mysqlclient
from tests.support.tls_matrix import CIPHER, LEAKY_DRIVERS, compare, outcome_of, read_cipher
from zzol_relay import ConfigurationError, Settings
from zzol_relay.base.database.connections.connection import Database

pytestmark = [pytest.mark.extended, pytest.mark.driver_tls]


def engine_for(driver, url, arguments, query=None):
    create = create_async_engine if driver in ("aiomysql", "asyncmy") else create_engine
    url = make_url(url).set(drivername=f"mysql+{driver}", query=query or {})
    return create(url, connect_args=arguments, poolclass=NullPool)


def own_cipher(engine):
    async def read():
        async with engine.connect() as connection:
            return (await connection.execute(text(CIPHER))).one()[1]

    if isinstance(engine, AsyncEngine):
        return asyncio.run(read())
    with engine.connect() as connection:
        return connection.execute(text(CIPHER)).one()[1]


@LEAKY_DRIVERS
@pytest.mark.parametrize(
    "driver",
    [
        pytest.param("pymysql", marks=pytest.mark.release),
        pytest.param("mysqldb", marks=pytest.mark.variant),
        "aiomysql",
        "asyncmy",
    ],
)
def test_the_relay_is_as_strict_as_the_engine(driver, certificate_servers, tls_ways):
    if driver == "mysqldb":
        require_mysqlclient()

    def connect_both(url, way):
        arguments = dict(way)
        query = arguments.pop("in_url", None)
        engine = engine_for(driver, url, arguments, query)
        # The relay is first, because drivers write into the arguments.
        relay = outcome_of(read_cipher, engine)
        return outcome_of(own_cipher, engine), relay

    compare(certificate_servers, tls_ways, connect_both)


@pytest.mark.parametrize(
    ("driver", "arguments", "named"),
    [
        ("asyncmy", {"ssl_verify_identity": True}, "ssl_verify_identity"),
        ("asyncmy", {"ssl": True, "tls_version": "TLSv1.3"}, "tls_version"),
        ("asyncmy", {"ssl": "verify-full"}, "ssl"),
        ("asyncmy", {"useSSL": "true"}, "useSSL"),
        ("aiomysql", {"ssl_mode": "VERIFY_IDENTITY"}, "ssl_mode"),
        ("aiomysql", {"ssl": {"verify_mode": ssl.CERT_REQUIRED}}, "SSLContext"),
        ("pymysql", {"ssl_mode": "verify-full"}, "ssl_mode"),
        ("pymysql", {"ssl_mode": "VERIFY_IDENTITY", "ssl_ca": "ca.pem"}, "ssl_ca"),
    ],
)
def test_an_argument_that_would_be_dropped_is_refused(driver, arguments, named, certificate_servers):
    with pytest.raises(ConfigurationError, match=named):
        read_cipher(engine_for(driver, certificate_servers["untrusted"], arguments))


def test_an_argument_that_is_met_anyway_is_accepted(certificate_servers, authority):
    verified = {"ssl": {"ca": str(authority.ca)}, "ssl_mode": "VERIFY_IDENTITY", "ssl_verify_cert": True}
    assert read_cipher(engine_for("asyncmy", certificate_servers["trusted"], verified))
    disabled = {"ssl_disabled": True, "ssl_mode": "DISABLED"}
    assert not read_cipher(engine_for("aiomysql", certificate_servers["no TLS"], disabled))


async def test_a_listener_may_replace_an_argument_of_its_own(certificate_servers, authority):
    engine = engine_for("asyncmy", certificate_servers["trusted"], {"tls_authority": str(authority.ca)})

    @event.listens_for(engine.sync_engine, "do_connect")
    def replace(dialect, entry, arguments, keywords):
        keywords["ssl"] = {"ca": keywords.pop("tls_authority")}

    assert read_cipher(engine)


def test_no_login_is_sent_without_the_tls_that_asyncmy_requires(certificate_servers, authority):
    with pytest.raises(OperationalError, match="server does not offer it"):
        read_cipher(engine_for("asyncmy", certificate_servers["no TLS"], {"ssl": {"ca": str(authority.ca)}}))


def test_asyncmy_without_its_private_context_is_refused_at_the_start(certificate_servers, monkeypatch):
    monkeypatch.setattr("asyncmy.connection.Connection", lambda **arguments: object())
    with pytest.raises(ConfigurationError, match="lacks _ssl_context"):
        Database(engine_for("asyncmy", certificate_servers["trusted"], {"ssl": True}), Settings())
    assert not read_cipher(engine_for("asyncmy", certificate_servers["no TLS"], {}))
