"""What must be the same with each version of redis-py. ``make quick-oldest`` runs this file with the older ones."""

import ssl

import pytest
import redis

from zzol_relay import ConfigurationError
from zzol_relay.base.redis.client_limit import HINT
from zzol_relay.base.redis.connections.async_client import Connector
from zzol_relay.base.redis.connections.errors import describe, error_code, is_outage
from zzol_relay.base.redis.connections.sync_client import connect, exchange
from zzol_relay.base.redis.connections.url import read_url

pytestmark = pytest.mark.main_path

OUTAGES = [
    "ASK 3999 127.0.0.1:6381",
    "BUSY running a script",
    "CLUSTERDOWN no quorum",
    "EXECABORT discarded",
    "LOADING the dataset",
    "MASTERDOWN no link",
    "MISCONF cannot save",
    "MOVED 3999 127.0.0.1:6381",
    "NOAUTH log in first",
    "NOPERM not for this user",
    "NOREPLICAS too few",
    "OOM over maxmemory",
    "READONLY a replica",
    "TRYAGAIN the slot is moving",
    "WRONGPASS not this one",
]
OTHER_ERRORS = [
    "CROSSSLOT two slots",
    "ERR OOM is only a word here",
    "ERR max number of clients reached",
    "NOSCRIPT unknown",
    "WRONGTYPE not a stream",
]


def test_error_replies_keep_their_code_and_do_not_end_a_pipeline(redis_server):
    messages = OUTAGES + OTHER_ERRORS
    commands = [("EVAL", "return redis.error_reply(ARGV[1])", 0, message) for message in messages]
    with connect(redis_server.url, timeout=30) as client:
        *errors, last = exchange(client, [*commands, ("PING",)])
    assert [error_code(error) for error in errors] == [message.split()[0] for message in messages]
    with_hint = {"ERR max number of clients reached": f"ERR max number of clients reached; {HINT}"}
    assert [describe(error) for error in errors] == [with_hint.get(each, each) for each in messages]
    assert [describe(error) for error in errors if is_outage(error)] == OUTAGES
    assert last == "PONG"


def test_a_connection_error_has_no_code(tmp_path):
    with connect(f"unix://{tmp_path}/none", timeout=30) as client, pytest.raises(redis.ConnectionError) as raised:
        client.ping()
    assert error_code(raised.value) == ""


def tls_connections(query):
    """A synchronous connection and an asyncio one. Neither is opened."""
    url = f"rediss://127.0.0.1:1?{query}"
    with connect(url, timeout=30) as client:
        return client.connection_pool.make_connection(), Connector(url, timeout=30)._pool.make_connection()


@pytest.mark.parametrize(
    ("query", "checked"), [("", True), ("ssl_check_hostname=false", False), ("ssl_cert_reqs=none", False)]
)
def test_tls_checks_the_host_name_unless_the_url_turns_that_off(query, checked):
    for_threads, for_asyncio = tls_connections(query)
    assert for_threads.check_hostname is checked
    assert for_asyncio.ssl_context.get().check_hostname is checked


def test_tls_takes_a_minimum_version():
    for_threads, for_asyncio = tls_connections("ssl_min_version=TLSv1.3")
    assert for_threads.ssl_min_version is ssl.TLSVersion.TLSv1_3
    assert for_asyncio.ssl_context.get().minimum_version is ssl.TLSVersion.TLSv1_3


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("ssl_ca_path", "/certificates"),
        ("ssl_password", "secret"),
        ("ssl_include_verify_flags", "VERIFY_X509_STRICT"),
        ("ssl_exclude_verify_flags", "VERIFY_X509_STRICT"),
    ],
)
def test_a_tls_option_is_refused_at_the_start_only_if_redis_py_lacks_it(option, value):
    url = f"rediss://127.0.0.1:1?{option}={value}"
    try:
        redis.asyncio.ConnectionPool.from_url(url).make_connection()
    except TypeError:
        with pytest.raises(ConfigurationError, match=f"{option} needs redis-py 7"):
            read_url(url)
    else:
        assert read_url(url).login.options == ((option, value),)
