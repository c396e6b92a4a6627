"""Commands for many keys go to their servers, and the replies come back in order."""

from contextlib import closing

from tests.support.waiting import MAX_WAIT
from zzol_relay.base.redis.connections.cluster import Servers


def test_each_command_gets_its_reply_or_its_error(redis_server):
    with closing(Servers(redis_server.url, timeout=MAX_WAIT)) as servers:
        servers.ask([(key, ("SET", key, key.upper())) for key in "abc"])
        first, refused, last = servers.ask([("c", ("GET", "c")), ("b", ("XLEN", "b")), ("a", ("GET", "a"))])
    assert (first, last) == ("C", "A")
    assert "WRONGTYPE" in str(refused)
