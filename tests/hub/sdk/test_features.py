"""What the official clients can do with the hub, and what it refuses them."""

import json
import time

import jwt
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from tests.hub.sdk.clients import MAX_WAIT, Client, Clients
from tests.hub.sdk.samples import AWKWARD, LIKE_CENTRIFUGO, centrifugo_token
from tests.hub.sdk.server import SECRET, TOKENS
from tests.support.server import API_KEY, Server
from zzol_relay.embedded import free_port

pytestmark = pytest.mark.browsers

ON_BOTH_ADAPTERS = pytest.mark.parametrize("asgi", [False, True], ids=["websockets", "asgi"])


def able_to_connect(clients, asgi):
    # This one sends an empty Sec-WebSocket-Protocol. uvicorn refuses that before the hub sees it.
    return clients.without("python-oldest-json") if asgi else clients


@ON_BOTH_ADAPTERS
def test_snapshot_publications_history_and_rpc(asgi, clients, start, port, record, redis_client):
    start(asgi=asgi, history=100)
    clients = able_to_connect(clients, asgi)
    clients.connect(port, "room:커피")
    clients.check("subscribe", "chat:A", "", "", {"page": 2})
    snapshot = {"of": "chat:A", "asked": {"page": 2}}
    clients.wait(lambda client: client.seen("subscribed", "chat:A"), [{"recovered": False, "data": snapshot}])

    values = [AWKWARD, "x" * 70_000, 0, []]
    record("chat:A", *values)
    clients.wait(lambda client: client.data("chat:A"), values)
    redis_client.xadd("zzol:{chat:0}", {"type": "raw", "subject": "chat:A", "data": json.dumps(AWKWARD, indent=2)})
    clients.wait(lambda client: client.data("chat:A"), [*values, AWKWARD])

    def live(client):
        return client.seen("publication", "chat:A")

    clients.wait(lambda client: [live(client)[1]["tags"][tag] for tag in ("type", "sequence")], ["counted", "2"])
    clients.check("history", "chat:A", 10, False, 0, gives=live)
    clients.check("history", "chat:A", 2, True, 0, gives=lambda client: live(client)[:2:-1])
    clients.check("history", "chat:A", 2, False, live(clients[0])[1]["offset"], gives=lambda client: live(client)[2:4])
    clients.check("history", "room:커피", 10, False, 0, gives=[])

    clients.check("publish", "room:커피", "hi \ud83d", gives={"error": 107})
    clients.check("publish", "room:커피", lambda client: client.name)
    clients.wait(lambda client: sorted(client.data("room:커피")), [client.name for client in clients])
    clients.wait(lambda client: client.data("room:커피"), clients[0].data("room:커피"))
    clients.check("rpc", "echo", AWKWARD, gives=lambda client: {"user": client.name, "data": AWKWARD})
    clients.check("rpc", "unknown", {}, gives={"error": 404})

    # A message for one client has no offset, and must not move its position. One library gets that wrong.
    clients = clients.without("node-oldest-protobuf")
    clients.check("rpc", "whisper", "chat:A")
    clients.wait(lambda client: client.data("chat:A")[5:], ["psst"])
    clients.check("pause")
    record("chat:A", "missed")
    clients.check("resume")
    clients.wait(lambda client: client.data("chat:A")[5:], ["psst", "missed"])
    clients.wait(lambda client: client.seen("subscribed", "chat:A")[1:], [{"recovered": True, "data": None}])


def test_presence_across_instances_of_which_one_is_killed(clients, start, port):
    start()
    other = start(port=(other_port := free_port()))
    guests, hosts = Clients(clients[:2]), Clients(clients[2:])
    people = [[client.name, {"seat": 1}] for client in clients]
    hosts.connect(port, "room:A")
    guests.connect(other_port, "room:A")
    hosts.wait(lambda client: [client.seen("join", "room:A").count(guest) for guest in people[:2]], [1, 1])
    clients.wait(lambda client: sorted(Clients([client]).do("presence", "room:A")[0]), people)
    clients.check("presence_stats", "room:A", gives=[12, 12])
    clients.check("presence", "room:B", gives={"error": 103})

    Clients(guests[:1]).check("toggle", "room:A", 1)
    hosts.wait(lambda client: client.seen("leave", "room:A"), people[:1])
    other.kill()
    hosts.wait(lambda client: client.seen("leave", "room:A"), people[:2])
    hosts.check("presence_stats", "room:A", gives=[10, 10])


def test_a_hundred_subscriptions_with_tokens_survive_a_reconnect(clients, start, proxy, record):
    start(presence=False)
    channels = [f"room:{number}" for number in range(100)]
    clients.connect(proxy.port, token=centrifugo_token())
    clients.do_all([("subscribe", channel, centrifugo_token(channel=channel)) for channel in channels])
    clients.wait(lambda client: [client.recovered(channel) for channel in channels], [[False]] * 100)
    proxy.cut()
    for channel in channels:
        record(channel, channel)
    clients.wait(lambda client: [client.data(channel) for channel in channels], [[channel] for channel in channels])
    clients.wait(lambda client: [client.recovered(channel) for channel in channels], [[False, True]] * 100)
    clients.wait(lambda client: len(client.seen("connected")), 2)


def test_quick_subscribes_and_unsubscribes_leave_the_right_state(clients, start, port, record):
    start()
    clients.connect(port, "chat:in", "chat:out")
    clients.check("toggle", "chat:in", 40)
    clients.check("toggle", "chat:out", 41)
    # The clients do not wait for the hub. It answers these questions after their earlier commands for the channel.
    clients.wait(lambda client: Clients([client]).do("presence_stats", "chat:in"), [[12, 12]])
    clients.wait(lambda client: Clients([client]).do("presence_stats", "chat:out"), [{"error": 103}])
    record("chat:out", 1)
    record("chat:in", 1, 2)
    clients.wait(lambda client: (client.data("chat:in"), client.data("chat:out")), ([1, 2], []))
    clients.wait(lambda client: Clients([client]).do("rpc", "channels", {}), [["chat:in"]])
    clients.wait(lambda client: len(client.seen("connected")), 1)


def test_expired_tokens_are_replaced(clients, start, port):
    start()
    clients.connect(port, token=centrifugo_token(-600), next_token=centrifugo_token())
    clients.check("subscribe", "room:A", centrifugo_token(-600, channel="room:A"), centrifugo_token(channel="room:A"))
    clients.wait(lambda client: client.recovered("room:A"), [False])
    clients.wait(lambda client: (len(client.seen("token")), len(client.seen("token", "room:A"))), (1, 1))


def test_tokens_are_refreshed_while_connected(clients, start, port, record):
    start(refresh_grace=5)
    clients.connect(port, "chat:A", token=lambda client: client.token(3), next_token=Client.token)
    clients.check("subscribe", "room:A", centrifugo_token(3, channel="room:A"), centrifugo_token(channel="room:A"))
    clients.wait(lambda client: client.recovered("room:A"), [False])
    # This client does not refresh. When it is closed, the first tokens of the others are past their grace too.
    with connect(f"ws://127.0.0.1:{port}/", proxy=None) as lazy, pytest.raises(ConnectionClosed, match="3005"):
        lazy.send(json.dumps({"id": 1, "connect": {"token": TOKENS.issue("lazy", lifetime=4)}}))
        while True:
            lazy.recv(MAX_WAIT)
    for channel in ("chat:A", "room:A"):
        record(channel, 1)
    clients.wait(lambda client: client.data("chat:A") + client.data("room:A"), [1, 1])
    clients.wait(lambda client: client.recovered("chat:A") + client.recovered("room:A"), [False, False])


@ON_BOTH_ADAPTERS
def test_refusals_and_codes_that_mean_do_not_come_back(asgi, clients, start, port):
    # No leaves: the oldest Python library can miss a close code that comes right behind a message.
    start(asgi=asgi, presence=False)
    clients = able_to_connect(clients, asgi)
    clients.connect(port, "room:A", "room:B")
    clients.check("subscribe", "room:closed")
    clients.check("subscribe", "unknown:A")
    clients.wait(lambda client: client.seen("unsubscribed", "room:closed"), [103])
    clients.wait(lambda client: client.seen("unsubscribed", "unknown:A"), [102])
    clients.check("publish", "room:closed", 1, gives={"error": 103})
    clients.check("history", "room:closed", 1, False, 0, gives={"error": 103})
    clients.check("rpc", "expel", "room:B")
    clients.wait(lambda client: client.seen("unsubscribed", "room:B"), [2000])

    clients.do("rpc", "disconnect", 4000)
    clients.wait(lambda client: client.recovered("room:A"), [False, True])
    clients.check("rpc", "channels", {}, gives=["room:A"])
    # The libraries say "disconnected" only if they will not try again.
    clients.do("rpc", "disconnect", 3503)
    clients.wait(lambda client: client.seen("disconnected")[-1:], [3503])
    clients.connect(port, token=jwt.encode({"sub": "eve", "exp": 2**32}, SECRET[::-1]))
    clients.wait(lambda client: client.seen("disconnected")[-1:], [3500])


def test_what_the_suites_of_the_libraries_expect_of_serve(clients, request, database_url, redis_server, tmp_path):
    (tmp_path / "relay.toml").write_text(LIKE_CENTRIFUGO)
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url}
    env["ZZOL_ORIGINS"] = request.getfixturevalue("_drivers")[1]
    env |= {"ZZOL_TOKEN_KEY": SECRET, "ZZOL_API_KEY": API_KEY}
    people = [[client.name, {"seat": 1}] for client in clients]
    protobuf = Clients(client for client in clients if client.name.endswith("protobuf"))
    with Server("--config", str(tmp_path / "relay.toml"), "--migrate", **env) as server:
        clients.check("connect", server.socket_url, Client.token, "", 60)

        # A channel without a stream's name, and commands without a subscription.
        clients.check("publish", "test", lambda client: client.name)
        clients.check("presence_stats", "test", gives=[0, 0])
        for history in clients.do("history", "test", 100, False, 0):
            assert sorted((each["data"], each["sender"]) for each in history) == [(each[0], each) for each in people]
        clients.check("history", "small:A", 1, False, 0, gives={"error": 103})

        # Offset 0 with an empty epoch, and joins without asking for them.
        how = lambda client: "since" if "oldest" in client.name else "getState"  # noqa: E731
        able = clients.without("python-oldest")
        able.check("subscribe", "test", "", "", None, {"offset": 0, "epoch": ""}, how, False)
        able.wait(lambda client: sorted(each["sender"] for each in client.seen("publication", "test")), people)
        Clients(each for each in clients if each not in able).check("subscribe", "test", "", "", None, None, "", False)
        able.wait(lambda client: people[-1] in client.seen("join", "test"))
        clients.wait(lambda client: client.recovered("test"), lambda client: [client in able])

        # Bytes that are not JSON.
        protobuf.check("publish", "test", {"bytes": [255, 10, 0]})
        server.post("publish", {"channel": "test", "b64data": "/woA", "tags": {"colour": "red"}})
        seen = lambda client: [{"bytes": [255, 10, 0]} if client in protobuf else {"b64data": "/woA"}] * 7  # noqa: E731
        clients.wait(lambda client: client.data("test")[-7:], seen)
        clients.wait(lambda client: client.seen("publication", "test")[-1]["tags"].get("colour"), "red")

        # A stream with a short history, and without presence.
        clients.check("subscribe", "small:A")
        clients.wait(lambda client: client.recovered("small:A"), [False])
        clients.check("presence", "small:A", gives={"error": 108})
        for missed, recovered in (([1, 2], [False, True]), ([3, 4, 5], [False, True, False])):
            clients.check("toggle", "small:A", 1)
            # The clients do not wait for the hub to unsubscribe them. This refusal shows that it has.
            clients.check("history", "small:A", 1, False, 0, gives={"error": 103})
            for number in missed:
                server.post("publish", {"channel": "small:A", "data": number})
            server.post("history", {"channel": "small:A"})
            clients.check("subscribe_again", "small:A")
            clients.wait(lambda client: client.recovered("small:A"), recovered)
            clients.wait(lambda client: client.data("small:A"), [1, 2])
        clients.do("close")


@ON_BOTH_ADAPTERS
def test_clients_answer_lag_probes_and_skip_only_stale_frames(asgi, clients, start, proxy, redis_client):
    start(asgi=asgi, lag_seconds=0.25, lag_bytes=2**20)
    clients = able_to_connect(clients, asgi)
    clients.connect(proxy.port, "chat:A")
    proxy.stall("server")
    for number in range(1, 62):
        latest = {"latest": "frame"} if number % 10 else {}
        redis_client.xadd("zzol:{chat:0}", {"type": "t", "subject": "chat:A", "data": number, **latest})
        time.sleep(0.05)  # The game's tick.
    proxy.resume()
    clients.wait(lambda client: client.data("chat:A")[-1:], [61])
    for client in clients:
        numbers = client.data("chat:A")
        assert numbers == sorted(numbers)
        assert set(range(10, 61, 10)) < set(numbers) < set(range(1, 62))
        assert client.recovered("chat:A") == [False]
    clients.wait(lambda client: Clients([client]).do("rpc", "unanswered pings", {}), [{"count": 0}])


def test_clients_answer_the_lag_probe_of_a_frame_sent_while_they_connect(clients, start, port):
    start(lag_seconds=0.25, presence=False)
    clients = clients.without("python")
    clients.connect(port, token=lambda client: TOKENS.issue(client.name, channels=["room:A", "chat:after-frame"]))
    clients.wait(lambda client: len(client.seen("connected")), 1)
    clients.do("rpc", "echo", {})  # The reply follows the probes, so the next command follows their pongs.
    for pings in clients.do("rpc", "pings", {}):
        assert pings["answered"] == pings["sent"] > 0
