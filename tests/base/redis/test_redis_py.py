"""redis-py's connections are little documented. If a new version changes what we use, this test says what is gone."""

import inspect

import pytest
import redis
import redis.asyncio
from redis.exceptions import ResponseError

from zzol_relay.base.redis.connections.errors import is_outage

pytestmark = pytest.mark.main_path


@pytest.mark.parametrize(
    ("owner", "names"),
    [
        # zzol_relay/base/redis/connections/sync_client.py sends pipelines over connections of the pool.
        (redis.ConnectionPool, ["get_connection", "release"]),
        (redis.Connection, ["on_connect", "send_command", "send_packed_command", "read_response", "disconnect"]),
        # zzol_relay/base/redis/connections/async_client.py lets redis-py read the URL.
        (redis.asyncio.ConnectionPool, ["from_url", "make_connection"]),
    ],
)
def test_redis_py_has_the_methods_that_we_call(owner, names):
    missing = [name for name in names if not callable(getattr(owner, name, None))]
    assert not missing, f"redis-py {redis.__version__}: {owner.__name__} has no {missing}; adapt base/redis"


@pytest.mark.parametrize(
    ("url", "names"),
    [
        ("redis://", ["host", "port", "username", "password", "db", "socket_keepalive", "socket_keepalive_options"]),
        ("rediss://", ["host", "port", "ssl_context"]),
        ("unix:///redis.sock", ["path", "username", "password", "db"]),
    ],
)
def test_redis_py_connections_have_the_attributes_that_we_read(url, names):
    connection = redis.asyncio.ConnectionPool.from_url(url).make_connection()
    missing = [name for name in names if not hasattr(connection, name)]
    assert not missing, f"redis-py {redis.__version__}: a {url} connection has no {missing}; adapt Connector.open"


def test_redis_py_can_keep_a_connection_after_an_error():
    assert "disconnect_on_error" in inspect.signature(redis.Connection.read_response).parameters


@pytest.mark.parametrize(
    "message",
    [
        "LOADING Redis is loading the dataset in memory",
        "READONLY You can't write against a read only replica.",
        "OOM command not allowed when used memory > 'maxmemory'. script: 8a, on @user_script:40.",
        "NOAUTH Authentication required.",
        "WRONGPASS invalid username-password pair",
        "NOPERM User app has no permissions to run the 'xadd' command",
        "NOREPLICAS Not enough good replicas to write.",
        "MISCONF Redis is configured to save RDB snapshots",
        "BUSY Redis is busy running a script.",
        "MASTERDOWN Link with MASTER is down",
        "CLUSTERDOWN The cluster is down",
        "MOVED 3999 127.0.0.1:6381",
        "TRYAGAIN Multiple keys request during rehashing of slot",
        "ERR The user executing the script can't run this command or subcommand script: 1f, on @user_script:1.",
        "ACL failure in script: User app has no permissions to run the 'time' command script: 1f, on @user_script:1.",
    ],
)
def test_errors_that_concern_all_commands_are_an_outage(message):
    assert is_outage(ResponseError(message))


@pytest.mark.parametrize("message", ["WRONGTYPE Operation against a key", "ERR unknown", "user_script:1: boom", ""])
def test_other_errors_may_be_the_fault_of_one_event(message):
    assert not is_outage(ResponseError(message))


def test_redis_py_has_the_one_private_attribute_that_we_use():
    """A commit reads its reply from the socket itself, because redis-py has no timeout for a whole reply."""
    assert redis.Connection()._sock is None
