"""What is within the limits of the server works, also if two of them are used to the full."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.server import token

pytestmark = ON_ONE_DATABASE

LARGEST = "x" * (256 * 1024 - 2)


def errors(response):
    return [each["error"] for each in response.json()["result"]["responses"] if "error" in each]


@pytest.mark.release
def test_the_largest_event_reaches_clients_and_history_and_a_broadcast_waits_for_the_queue(serve):
    """The queue has room for 4 such events, and for 256 small ones: the defaults, scaled down like the calls."""
    server = serve("direct_queue = 256\ndirect_queue_bytes = 1100000\nredis_timeout = 20\n[streams.room]")
    with server.client(token(allow=["room"]), "room:0", max_size=None) as client:
        assert errors(server.post("broadcast", {"channels": [f"room:{n}" for n in range(40)], "data": LARGEST})) == []
        assert json.loads(client.publication())["push"]["pub"]["data"] == LARGEST
    history = server.post("history", {"channel": "room:39", "limit": -1}).json()["result"]
    assert [each["data"] for each in history["publications"]] == [LARGEST]
    widest = {"channels": [f"room:{number:0128}" for number in range(1000)], "data": 1}
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(lambda _: errors(server.post("broadcast", widest)), range(3))) == [[]] * 3


@pytest.mark.release
def test_a_client_comes_back_with_all_its_channels_and_their_tokens_in_one_message(serve):
    stream = "s" * 64
    channels = [f"{stream}:{number:0128}" for number in range(128)]
    server = serve(f"[streams.{stream}]")
    with server.client(token(allow=channels)) as client:
        position = {"recover": True, "epoch": "e" * 32, "offset": 1 << 52}
        commands = [
            {"id": 2, "subscribe": {"channel": each, "token": token(channel=each), **position}} for each in channels
        ]
        client.connection.send("\n".join(map(json.dumps, commands)))
        assert ["subscribe" in json.loads(client.connection.recv(30)) for _ in channels] == [True] * 128
