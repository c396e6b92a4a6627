"""The HTTP API with Centrifugo's library ``cent``, bad requests, and who may do what."""

import contextlib
import http.client
import json
import socket

import cent
import pytest
from websockets.exceptions import ConnectionClosed, InvalidStatus

from tests.support.server import API_KEY, KEYS, TOKEN_KEY, Server, line_with, token
from tests.support.waiting import wait_until
from zzol_relay.embedded import RedisServer, sqlite_url

SECOND_KEY = "the-next-key-for-the-api-and-for-tokens"
CONFIG = f"""
origins = ["https://game.example"]
dashboard_password = "let-me-in"
second_api_key = "{SECOND_KEY}"
second_token_key = "{SECOND_KEY}"
redis_timeout = 20
limits = {{api_channels = 3, api_calls = 2, http_timeout = 4}}
[streams]
room = {{shards = 2}}
chat = {{subscribe = "user", publish = "user"}}
news = {{subscribe = "anyone", publish = "user"}}
audit = {{subscribe = "nobody"}}
unread = {{}}
table = {{per_user = "hands"}}
"""
MESSAGE = {"channel": "room:A", "data": 1}


@pytest.fixture(scope="module")
def broker():
    with RedisServer() as redis:
        yield redis


@pytest.fixture(scope="module")
def server(tmp_path_factory, broker):
    home = tmp_path_factory.mktemp("serve")
    (home / "relay.toml").write_text(CONFIG)
    env = {"ZZOL_DATABASE_URL": sqlite_url(home), "ZZOL_REDIS_URL": broker.url, **KEYS}
    with Server("--migrate", "-c", str(home / "relay.toml"), **env) as server:
        yield server
        log = "\n".join(server.lines)
        assert not [word for word in (API_KEY, TOKEN_KEY, "Traceback", "upgrade") if word in log], log


@pytest.fixture
def api(server):
    with cent.Client(f"{server.url}/api", API_KEY, timeout=30) as client:
        yield client


def test_publish_broadcast_and_history(server, api):
    with server.client(token(allow=["room"]), "room:1") as client:
        once = cent.PublishRequest(channel="room:1", data=1, tags={"type": "said"}, idempotency_key="k")
        first = api.publish(once)
        assert api.publish(once) == first
        many = cent.BroadcastRequest(channels=["room:1", "nope:1", "room:2"], data=2, idempotency_key="b")
        responses = api.broadcast(many).responses
        assert [each.error and each.error.code for each in responses] == [None, 102, None]
        assert api.broadcast(many).responses == responses
        api.publish(cent.PublishRequest(channel="room:1", data=3, skip_history=False, delta=True))
        got = [json.loads(client.publication())["push"]["pub"] for _ in range(3)]
    assert [(each["data"], each["tags"]["type"]) for each in got] == [(1, "said"), (2, "message"), (3, "message")]
    assert got[0]["offset"] == first.offset

    def history(channel="room:1", **options):
        return [each.data for each in api.history(cent.HistoryRequest(channel=channel, **options)).publications]

    assert (history(), history(limit=-1), history(limit=1, reverse=True)) == ([], [1, 2, 3], [3])
    assert history(limit=9, since=cent.StreamPosition(offset=first.offset, epoch=first.epoch)) == [2, 3]
    wait_until(lambda: history("room:2", limit=9) == [2], 30)
    with pytest.raises(cent.CentApiResponseError, match="112"):
        history(limit=1, since=cent.StreamPosition(offset=first.offset, epoch="other"))


def test_publishing_does_not_make_the_server_read_the_stream(server):
    def reads():
        lines = server.get("/metrics", **{"X-API-Key": API_KEY}).text.splitlines()
        return any(line.startswith("zzol_subscription_silent") and "unread" in line for line in lines)

    first, _ = (server.post("publish", {"channel": "unread:A", "data": n}).json()["result"] for n in (1, 2))
    assert not reads()
    with server.client(token(allow=["unread"])) as client:
        missed = client.ask("subscribe", channel="unread:A", recover=True, **first)["subscribe"]["publications"]
        assert ([each["data"] for each in missed], reads()) == ([2], True)


def test_a_player_gets_only_its_own_hand_and_the_history_of_the_api_has_none(server):
    with server.client(token(allow=["table"]), "table:1") as client:
        server.post("publish", {"channel": "table:1", "data": {"hands": {"ann": [7], "bob": [2]}}})
        assert json.loads(client.publication())["push"]["pub"]["data"] == {"hands": {"ann": [7]}}
    found = server.post("history", {"channel": "table:1", "limit": 1}).json()["result"]["publications"]
    assert [each["data"] for each in found] == [{"hands": {}}]


def test_data_arrives_unchanged(server):
    texts = ['{"z": 123456789012345678901234567890, "a": [1.10, 1E300]}', r'"방 🎲 \n\u0000"', "null", "0", '""', "[]"]
    with server.client(token(), "chat:raw") as client:
        for text in texts:
            assert "result" in server.post("publish", f'{{"channel":"chat:raw","data":{text}}}'.encode()).json()
            assert f'"data":{text}' in client.publication()
        assert texts[0] in server.post("history", {"channel": "chat:raw", "limit": 1}).text
        server.post("publish", json.dumps({"channel": "chat:raw", "data": {"a": [1]}}, indent=2))
        assert json.loads(client.publication())["push"]["pub"]["data"] == {"a": [1]}


def test_presence_and_disconnect(server, api):
    def present():
        found = api.presence(cent.PresenceRequest(channel="chat:who")).presence
        return {info.user: info.conn_info for info in found.values()}

    with server.client(token("eve", info={"seat": 1}), "chat:who") as eve, server.client(token("bob"), "chat:who"):
        wait_until(lambda: present() == {"eve": {"seat": 1}, "bob": None}, 30)
        api.disconnect(cent.DisconnectRequest(user="eve", disconnect=cent.Disconnect(code=4501, reason="banned")))
        with pytest.raises(ConnectionClosed, match=r"4501.*banned"):
            eve.publication()
        wait_until(lambda: present() == {"bob": None}, 30)


def test_wrong_keys(server):
    keys = {"": 401, API_KEY[:-1]: 401, "ä": 401, TOKEN_KEY: 401, SECOND_KEY: 200}
    assert {key: server.post("publish", MESSAGE, key).status_code for key in keys} == keys
    assert 'calls_total{code="101",method="publish"} 4' in server.get("/metrics", **{"X-API-Key": API_KEY}).text
    with server.client(token(key=SECOND_KEY)):
        pass
    with pytest.raises(ConnectionClosed, match="3500"), server.client(token(key="x" * 32)):
        pass


def test_what_a_stranger_sees(server):
    wait_until(lambda: server.get("/ready").ok, 30)
    paths = {"/live": 200, "/metrics": 401, "/": 404, "/dev/state": 404, "/api/publish": 405}
    assert {path: server.get(path).status_code for path in paths} == paths
    assert "/dashboard/login" in server.get("/dashboard/", Accept="text/html").url
    with server.client(token(), origin="https://game.example"):
        pass
    with pytest.raises(InvalidStatus, match="403"), server.client(token(), origin="http://localhost:1"):
        pass
    assert "http://localhost:1" in line_with(server, "add it to origins")


@pytest.mark.parametrize(
    ("claims", "subscribes", "publishes"),
    [
        (None, ["news:1"], []),
        ({}, ["chat:1", "news:1"], ["chat:1", "news:1"]),
        ({"allow": ["room:mine", "audit"]}, ["room:mine", "chat:1", "news:1"], ["chat:1", "news:1"]),
    ],
)
def test_who_may_subscribe_and_publish(server, claims, subscribes, publishes):
    channels = ["room:mine", "room:other", "chat:1", "news:1", "audit:1", "nope:1"]
    with server.client("" if claims is None else token(**claims)) as client:
        assert [each for each in channels if "error" not in client.ask("subscribe", channel=each)] == subscribes
        assert [each for each in channels if "error" not in client.ask("publish", channel=each, data=1)] == publishes
        assert all('"type":"client"' in client.publication() for _ in publishes)
        assert "error" in client.ask("presence", channel="news:1")


def test_free_tags_and_binary_data(server):
    tags = {"colour": "red", "senderuser": "boss", "type": "painted"}
    api = cent.Client(f"{server.url}/api", API_KEY, timeout=30)
    with server.client(token(allow=["room"]), "room:bytes") as client:
        api.publish(cent.PublishRequest(channel="room:bytes", data=1, tags=tags))
        api.publish(cent.PublishRequest(channel="room:bytes", data=None, b64data="/wA=", idempotency_key="bytes"))
        server.post("broadcast", {"channels": ["room:bytes"], "b64data": "WzEuMTBd"})
        server.post("publish", {"channel": "room:bytes", "data": 2, "b64data": "", "tags": {"latest": None}})
        got = [json.loads(client.publication())["push"]["pub"] for _ in range(4)]
    assert [each["data"] for each in got] == [1, {"b64data": "/wA="}, [1.1], 2]
    assert got[0]["tags"] == tags | {"id": got[0]["tags"]["id"]}
    assert server.post("history", {"channel": "room:bytes", "limit": -1}).json()["result"]["publications"] == got


@pytest.mark.parametrize(
    ("method", "body", "status", "code"),
    [
        ("publish", b"", 400, 107),
        ("publish", b"[]", 400, 107),
        ("publish", b'{"channel": "room:A"}', 400, 107),
        ("publish", b'{"channel": "room:A", "data": NaN}', 400, 107),
        ("publish", b'{"channel": "room:A", "data": "\xff"}', 400, 107),
        ("publish", b'{"channel": "room:A", "data": "a\nb"}', 400, 107),
        ("publish", b'{"channel": "room:A", "data": ' + b"[" * 100_000, 400, 107),
        ("publish", MESSAGE | {"idempotencyKey": "k"}, 400, 107),
        ("publish", MESSAGE | {"tags": {"colour": 1}}, 400, 107),
        ("publish", MESSAGE | {"tags": {"sequence": "1"}}, 200, 107),
        ("publish", MESSAGE | {"tags": {"colour": "x" * 5000}}, 200, 107),
        ("publish", MESSAGE | {"b64data": "/w=="}, 200, 107),
        ("publish", {"channel": "room:A", "b64data": "?"}, 400, 107),
        ("publish", MESSAGE | {"tags": {"type": "two words"}}, 200, 107),
        ("publish", MESSAGE | {"channel": "room"}, 200, 107),
        ("publish", MESSAGE | {"data": "x" * 300_000}, 200, 107),
        ("publish", MESSAGE | {"data": "x" * 1_100_000}, 413, 106),
        ("publish", iter([b" " * 100_000] * 11), 413, 106),
        ("broadcast", {"channels": ["room:A"] * 4, "data": 1}, 200, 106),
        ("presence", {"channel": "nope:A"}, 200, 102),
        ("history", {"channel": "room:A", "limit": -2}, 400, 107),
        ("disconnect", {"user": ""}, 200, 107),
        ("disconnect", {"user": "ann", "disconnect": {"code": 1006}}, 400, 107),
        ("_check", {}, 404, 104),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_requests(server, method, body, status, code):
    response = server.post(method, body)
    assert (response.status_code, response.json()["error"]["code"]) == (status, code)


@pytest.mark.release
def test_slow_requests_are_limited_and_closed(server):
    half = f"POST /api/publish HTTP/1.1\r\nHost: x\r\nX-API-Key: {API_KEY}\r\nContent-Length: 9\r\n\r\n{{".encode()
    with server.client(token(), "chat:slow") as client, contextlib.ExitStack() as stack:
        readers = []
        for start in (half, half, half, b"", b"GET /li", b"\x16\x03\x01 nonsense\r\n\r\n"):
            slow = stack.enter_context(socket.create_connection(("127.0.0.1", server.port), 30))
            slow.sendall(start)
            readers.append(stack.enter_context(slow.makefile("rb")))
        assert sorted(reader.read()[9:12] for reader in readers) == [b"", b"", b"", b"", b"400", b"429"]
        wait_until(lambda: server.post("publish", {"channel": "chat:slow", "data": 1}).ok)
        assert client.publication()


def test_one_connection_offers_http2_like_java_and_then_becomes_a_websocket(server):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=30)) as connection:
        headers = {"X-API-Key": API_KEY, "Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c"}
        for _ in range(2):
            connection.request("POST", "/api/publish", json.dumps(MESSAGE), headers)
            assert "result" in json.load(connection.getresponse())
        with server.client(token(), "chat:1", sock=connection.sock):
            pass


@pytest.mark.extended
def test_an_outage_of_redis_is_an_error_and_not_the_end(server, broker):
    broker.stop(keep_data=True)
    try:
        assert server.post("publish", MESSAGE).json()["error"]["code"] == 100
        for method in ("history", "presence"):
            assert server.post(method, {"channel": "audit:9"}).json()["error"]["code"] == 100
        assert server.get("/live").ok
    finally:
        broker.start()
    wait_until(lambda: "result" in server.post("publish", MESSAGE).json(), 30)
