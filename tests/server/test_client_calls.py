"""The calls that look at clients and give orders, with Centrifugo's library ``cent``."""

import json
import re
import time

import cent
import pytest
import requests
from websockets.exceptions import ConnectionClosed

from tests.support.procedures import commit_one
from tests.support.server import API_KEY, KEYS, Server, token
from tests.support.waiting import wait_until
from zzol_relay.embedded import RedisServer, sqlite_url

CONFIG = """
redis_timeout = 20
limits = {api_channels = 4, api_body = 100000, kick_wait = 60}
[streams]
room = {shards = 2, subscribe = "user"}
user = {personal = true}
audit = {subscribe = "nobody"}
"""


@pytest.fixture(scope="session")
def _database_kind():
    return "mariadb"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    home = tmp_path_factory.mktemp("serve")
    (home / "relay.toml").write_text(CONFIG)
    with RedisServer() as redis:
        env = {"ZZOL_DATABASE_URL": sqlite_url(home), "ZZOL_REDIS_URL": redis.url, **KEYS}
        with Server("--migrate", "-c", str(home / "relay.toml"), **env) as server:
            yield server
            assert not [line for line in server.lines if "Traceback" in line or API_KEY in line], server.lines


@pytest.fixture
def api(server):
    with cent.Client(f"{server.url}/api", API_KEY, timeout=30) as client:
        yield client


def push(client, kind):
    return json.loads(client._line(f'"{kind}":'))["push"]


def test_subscribe_look_and_unsubscribe(server, api):
    with server.client(token("ann")) as ann, server.client(token("ann")), server.client(token("bob"), "room:2"):
        api.subscribe(cent.SubscribeRequest(user="ann", channel="room:1", data={"seat": 1}, info="red"))
        assert push(ann, "subscribe")["subscribe"]["data"] == {"seat": 1}
        for channel in ("room:1", "user:#ann"):
            api.publish(cent.PublishRequest(channel=channel, data=1))
            assert push(ann, "pub")["channel"] == channel

        def stats():
            found = api.presence_stats(cent.PresenceStatsRequest(channel="room:1"))
            return found.num_clients, found.num_users

        def channels(pattern=None):
            found = api.channels(cent.ChannelsRequest(pattern=pattern))
            return {name: each.num_clients for name, each in found.channels.items()}, found.truncated

        def nodes():
            found = api.info(cent.InfoRequest()).nodes
            return [(each.num_clients, each.num_users, each.num_subs, each.num_channels) for each in found]

        wait_until(lambda: stats() == (2, 1) and channels("room:*") == ({"room:1": 2, "room:2": 1}, False), 30)
        assert channels("{room:{2,9},user:#a*}")[0] == {"room:2": 1, "user:#ann": 2}
        wait_until(lambda: nodes() == [(3, 2, 6, 4)], 30)
        assert "subscribe" in ann.ask("subscribe", channel="room:3")
        wait_until(lambda: channels()[1], 30)
        assert len(channels()[0]) == 4
        api.unsubscribe(cent.UnsubscribeRequest(user="ann", channel="room:1"))
        assert push(ann, "unsubscribe")["unsubscribe"]["code"] == 2000


@pytest.mark.release
def test_whitelist_and_refresh(server, api):
    with server.client(token("eve")) as old, server.client(token("eve")) as new:
        keep = new.ask("refresh", token=token("eve"))["refresh"]["client"]
        api.disconnect(cent.DisconnectRequest(user="eve", whitelist=[keep]))
        with pytest.raises(ConnectionClosed, match="3503"):
            old.publication()
        api.refresh(cent.RefreshRequest(user="eve", expire_at=int(time.time()) + 600))
        api.refresh(cent.RefreshRequest(user="eve", expired=True))
        with pytest.raises(ConnectionClosed, match="3005"):
            new.publication()


@pytest.mark.extended
def test_a_call_with_a_session_is_refused(server, api):
    with server.client(token("sam"), "room:s") as sam:
        who = {"user": "sam", "session": "of another connection"}
        for call in ("subscribe", "unsubscribe", "refresh", "disconnect"):
            error = server.post(call, who | {"channel": "room:s"} if "subscribe" in call else who).json()["error"]
            assert (error["code"], "'session' is not supported" in error["message"]) == (107, True)
        api.subscribe(cent.SubscribeRequest(user="sam", channel="room:last", session=""))
        assert push(sam, "subscribe")["channel"] == "room:last"
        assert "presence" in server.post("presence", {"channel": "room:s"}).json()["result"]
        assert sam.ask("subscribe", channel="room:s")["error"]["code"] == 105
        # The library sends the code 0 if it has only a reason.
        api.disconnect(cent.DisconnectRequest(user="sam", disconnect=cent.Disconnect(reason="bye")))
        with pytest.raises(ConnectionClosed, match=r"3503.*bye"):
            sam.publication()


@pytest.mark.extended
def test_null_is_a_field_that_was_left_out(server):
    def post(method, **body):
        reply = server.post(method, body).json()
        return reply["result"] if "result" in reply else reply["error"]["code"]

    post("publish", channel="room:null", data=None)
    assert post("history", channel="room:null", limit=None, since=None, reverse=None)["publications"] == []
    found = post("history", channel="room:null", limit=5, since={"offset": None, "epoch": None})
    assert [each["data"] for each in found["publications"]] == [None]
    with server.client(token("nil")) as nil, server.client(token("None")) as other:
        for method in ("disconnect", "refresh", "block_user", "unblock_user"):
            assert post(method, user=None) == 107
        assert post("refresh", user=None, expired=True) == 107
        for method in ("subscribe", "unsubscribe"):
            assert post(method, user=None, client=None, session=None, channel="room:null") == 107
        client = nil.ask("refresh", token=token("nil"))["refresh"]["client"]
        assert post("subscribe", user=None, client=client, channel="room:null", recover_since={"epoch": None}) == {}
        assert post("disconnect", user=None, client=client, disconnect={"code": None, "reason": None}) == {}
        with pytest.raises(ConnectionClosed, match="3503"):
            nil._line('"never"')
        assert "subscribe" in other.ask("subscribe", channel="room:null")


@pytest.mark.extended
@pytest.mark.parametrize("parallel", [False, True])
def test_a_batch_runs_every_command_and_reports_errors_separately(server, api, parallel):
    channel = f"room:batch-{parallel}"
    calls = [cent.PublishRequest(channel=channel, data=n) for n in range(3)]
    calls.append(cent.BroadcastRequest(channels=[channel], data=3))
    *published, broadcast = api.batch(cent.BatchRequest(requests=calls, parallel=parallel)).replies
    assert len({each.offset for each in (*published, broadcast.responses[0].result)}) == 4
    history = [each.data for each in api.history(cent.HistoryRequest(channel=channel, limit=9)).publications]
    assert (sorted(history) if parallel else history) == [0, 1, 2, 3]
    commands = [{"publish": {"channel": channel}}, {"batch": {}}, {}, {"info": {}, "publish": None}]
    replies = server.post("batch", {"commands": commands, "parallel": parallel}).json()["replies"]
    assert [each["error"]["code"] for each in replies[:3]] == [107, 104, 107]
    assert replies[3]["info"]["nodes"]


@pytest.mark.extended
def test_a_batch_is_bounded(server):
    assert server.post("batch", {"commands": [{"info": {}}] * 5}).status_code == 413
    for _ in range(3):
        server.post("publish", {"channel": "room:big", "data": "x" * 80_000})
    replies = server.post("batch", {"commands": [{"history": {"channel": "room:big", "limit": -1}}] * 4}).json()
    assert [each.get("error", {}).get("code") for each in replies["replies"]] == [None, None, 106, 106]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("call", "code", "text"),
    [
        (cent.PublishRequest(channel="nope:1", data=1), 102, "^unknown channel$"),
        (cent.SubscribeRequest(user="ann", channel="nope:1"), 102, "^unknown channel$"),
        (cent.SubscribeRequest(user="", channel="room:1"), 107, "name a user"),
        (cent.SubscribeRequest(user="ann", channel="room:1", b64info="MQ=="), 107, "'b64info' is not supported"),
        (cent.UnsubscribeRequest(user="ann", channel="nope:1"), 102, "^unknown channel$"),
        (cent.ChannelsRequest(pattern="{a,b}" * 20), 107, "alternatives"),
        (cent.SubscribeRequest(user="ann", channel="audit:1"), 103, "nobody"),
        (cent.SubscribeRequest(user="ann", channel="user:#bob"), 103, "personal"),
        (cent.BlockUserRequest(user="ann", expire_at=600), 107, "future"),
        (cent.HistoryRemoveRequest(channel="room:1"), 108, "cannot be removed"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_library_shows_the_explanation(api, call, code, text):
    with pytest.raises(cent.CentApiResponseError) as raised:
        api._send(call)
    assert raised.value.code == code
    assert re.search(text, raised.value.message)


@pytest.mark.extended
def test_the_key_is_accepted_in_authorization_but_not_in_the_url(server):
    def status(query="", **headers):
        return requests.post(f"{server.url}/api/info{query}", headers=headers, timeout=30).status_code

    assert status(Authorization=f"apikey {API_KEY}") == 200
    assert [status(Authorization=f"Bearer {API_KEY}"), status(f"?api_key={API_KEY}"), status()] == [401] * 3


@pytest.mark.extended
def test_a_user_may_be_a_number(server):
    assert server.post("block_user", {"user": 4711}).json() == {"result": {}}
    with pytest.raises(ConnectionClosed, match=r"3503.*blocked"), server.client(token("4711")):
        pass


@pytest.mark.extended
def test_a_kick_follows_its_event_and_holds_through_a_restart(serve, engine):
    server = serve(CONFIG)
    with server.client(token("eve"), "room:A") as eve, cent.Client(f"{server.url}/api", API_KEY, timeout=30) as api:
        commit_one(engine.url, "room:A", '"out"')
        api.block_user(cent.BlockUserRequest(user="eve"))
        assert '"out"' in eve.publication()
        with pytest.raises(ConnectionClosed, match=r"3503.*blocked"):
            eve.publication()
    server.close()
    server = serve(CONFIG)
    with pytest.raises(ConnectionClosed, match=r"3503.*blocked"), server.client(token("eve")):
        pass
    assert server.post("unblock_user", {"user": "eve"}).json() == {"result": {}}
    with server.client(token("eve"), "room:A"):
        pass
