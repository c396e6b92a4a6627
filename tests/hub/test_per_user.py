"""The rule ``per_user``: each client gets only its own entry of one field. ``test_per_user_at_random`` plays games."""

import asyncio
import json
from unittest.mock import Mock

import msgspec
import pytest

from tests.support import event_source
from tests.support.http_clients import http_session
from tests.support.hub import TOKENS, add
from tests.support.site import Site
from tests.support.waiting import until
from tests.support.wire import Wire
from zzol_relay import ConfigurationError, Entry
from zzol_relay.app.internals import process_of
from zzol_relay.base.effective_settings.sql import SettingsStore
from zzol_relay.hub import Backend, Forward, RefusedError, Rules, Snapshot
from zzol_relay.hub.private_data import per_user
from zzol_relay.hub.rooms.publication import Renderer
from zzol_relay.hub.rules import Rulebook
from zzol_relay.hub.wire.protocol import JSON
from zzol_relay.telemetry import HubRenderFailed

RULES = {"room": Rules(per_user="hands")}
DEALT = {"turn": 3, "hands": {"ann": [7, 9], "bob": [2], "": [1]}}
FOR_ANN = {"turn": 3, "hands": {"ann": [7, 9]}}
FOR_BOB = {"turn": 3, "hands": {"bob": [2]}}
FOR_OTHERS = {"turn": 3, "hands": {}}
VIEWS = {"ann": FOR_ANN, "bob": FOR_BOB, "eve": FOR_OTHERS, "": FOR_OTHERS}


@pytest.mark.parametrize(
    ("data", "for_ann"),
    [
        (b'{"hands":{"bob":1,"ann":2}}', b'{"hands":{"ann":2}}'),
        (b' {\n"hands" : {"bob":1,"ann":[\n2]}, "a":1}', b'{"a":1,"hands":{"ann":[ 2]}}'),
        (rb'{"h\u0061nds":{"bob":1,"\u0061nn":2}}', b'{"hands":{"ann":2}}'),
        (b'{"hands":{"bob":1},"hands":{"ann":2}}', b'{"hands":{"ann":2}}'),
        (b'{"hands":{"bob":1},"hands":null}', b"{}"),
        (b'{"hands":{"ann":1,"ann":2,"Ann":3,"ann ":4}}', b'{"hands":{"ann":2}}'),
        (b'{"hands":[{"bob":1}],"a":1}', b'{"a":1}'),
        (b'{"hands":"{\\"bob\\":1}","a":1}', b'{"a":1}'),
        (
            b'{"a":123456789012345678901234567890,"b":1.10,"hands":{"ann":1e999},"c":{"d":{}}}',
            b'{"a":123456789012345678901234567890,"b":1.10,"c":{"d":{}},"hands":{"ann":1e999}}',
        ),
        # Below the top level, an object under the same key is emptied.
        (b'{"a": {"hands":{"bob":1}}}', b'{"a": {"hands":{}}}'),
        (
            b'[{"hands" : {"bob":{"hands":{"x":"}"}}},"b":1.10},{"hands":{"ann":1}}]',
            b'[{"hands" : {},"b":1.10},{"hands":{}}]',
        ),
        (rb'{"a":{"h\u0061nds":{"bob":"\"}"}},"hands":{"ann":2}}', rb'{"a":{"h\u0061nds":{}},"hands":{"ann":2}}'),
        (rb'{"a":"{\"hands\":{\"bob\":NaN}}"}', rb'{"a":"{\"hands\":{}}"}'),
        (rb'"[{\"hands\":{\"bob\":1}}]"', rb'"[{\"hands\":{}}]"'),
        (
            rb'{"a":{"hands":2,"\"hands":{"b":1}},"c":"say \"hands\":{1}"}',
            rb'{"a":{"hands":2,"\"hands":{"b":1}},"c":"say \"hands\":{1}"}',
        ),
        (b'{"hands":{"ann":{"hands":{"left":1}}}}', b'{"hands":{"ann":{"hands":{"left":1}}}}'),
        (b"null", b"null"),
    ],
)
def test_what_a_user_sees(data, for_ann):
    assert per_user.view(data, "hands", "ann") == for_ann


def test_an_input_that_is_too_deep_to_search_is_refused():
    # The second "a" hides the depth from the check of a client's JSON.
    data = b'{"a":%b%b,"a":1,"hands":{"ann":[1]}}' % (b"[" * 1000, b"]" * 1000)
    with pytest.raises(RefusedError):
        per_user.check_input(msgspec.Raw(data), "hands")


def test_any_text_can_name_a_field_or_a_user():
    field, user = 'h"\\\n\u00e4}}', 'a"\\\n\U0001f0a1}}'
    data = json.dumps({field: {user: 1, "bob": 2}}).encode()
    assert json.loads(per_user.view(data, field, user)) == {field: {user: 1}}


@pytest.mark.parametrize("rules", [{"per_user": ""}, {"per_user": 5}, {"per_user": "hands", "binary": True}])
def test_rules_that_could_not_keep_a_secret_are_refused(rules):
    with pytest.raises(ConfigurationError, match="per_user"):
        Rules(**rules)


async def test_a_binary_hub_must_say_that_the_stream_is_not(serve):
    with pytest.raises(ConfigurationError, match="set binary to false"):
        await serve(rules=RULES, binary=True)
    await serve(rules={"room": Rules(per_user="hands", binary=False)}, binary=True)


async def test_live_events_recovery_and_history(serve, redis_client):
    rules = {"room": Rules(per_user="hands", history=100)}
    server = await serve(rules=rules)
    peers = {user: await server.peer("A", user=user) for user in VIEWS}
    start = dict(peers["ann"].positions["room:A"])
    add(redis_client, "A", DEALT)
    other = await serve(rules=rules)
    for user, view in VIEWS.items():
        await peers[user].has(view)
        for each in (server, other):
            back = await each.peer(user=user)
            assert (await back.subscribe(**start))["recovered"]
            assert back.data == [view]
            history = await back.ask("history", channel="room:A", limit=-1)
            assert [found["data"] for found in history["publications"]] == [view]
    history = json.loads(msgspec.json.encode(await server.hub.history("room:A", limit=-1)))
    assert [found["data"] for found in history["publications"]] == [FOR_OTHERS]


async def test_hands_below_the_top_level_reach_nobody(serve, redis_client):
    nested, emptied = {"game": DEALT, "before": [DEALT]}, {"game": FOR_OTHERS, "before": [FOR_OTHERS]}
    server = await serve(rules=RULES, snapshot=lambda member: Snapshot(nested))
    ann = await server.peer(user="ann")
    assert (await ann.subscribe())["data"] == emptied
    server.hub.send("room:A", nested)
    add(redis_client, "A", nested | DEALT, [DEALT])
    await ann.has(emptied, emptied | FOR_ANN, [FOR_OTHERS])


async def test_another_stream_of_the_hub_keeps_the_field(serve):
    server = await serve(rules=RULES)
    eve = await server.peer(user="eve")
    await eve.ask("subscribe", channel="chat:A")
    await server.relay.publish("chat:A", "dealt", DEALT)
    await eve.has(DEALT)


@pytest.mark.extended
@pytest.mark.regular
@pytest.mark.parametrize("user", VIEWS)
async def test_snapshots_and_what_the_application_sends(serve, user):
    server = await serve(rules=RULES, snapshot=lambda member: Snapshot(DEALT))
    peer = await server.peer(user=user)
    assert (await peer.subscribe())["data"] == VIEWS[user]
    server.hub.send("room:A", DEALT)
    server.hub.members("room:A")[0].send(DEALT)
    await peer.has(VIEWS[user], VIEWS[user])


async def test_the_data_of_a_subscription_that_the_server_makes(serve):
    server = await serve(rules=RULES)
    bob = await server.peer(user="bob")
    await server.hub.subscribe("room:A", "bob", data=DEALT)
    assert (await bob.push())["subscribe"]["data"] == FOR_BOB


async def test_the_user_of_a_subscription_token_counts_from_when_it_is_brought(serve, redis_client):
    server = await serve(rules=RULES)
    peer = await server.peer("A", user="")
    add(redis_client, "A", DEALT)
    await peer.has(FOR_OTHERS)
    await peer.ask("sub_refresh", channel="room:A", token=TOKENS.issue("bob", channel="room:A"))
    add(redis_client, "A", DEALT)
    await peer.has(FOR_OTHERS, FOR_BOB)


async def test_the_copy_for_protobuf_has_no_other_hand(serve, redis_client):
    """Protobuf clients otherwise get JSON with line breaks as it was written."""
    text = json.dumps(DEALT, indent=1).encode()
    server = await serve(rules=RULES, snapshot=lambda member: Snapshot(text))
    async with Wire.open(server.url, TOKENS.issue("eve", allow=["room"]), True) as eve:
        state = (await eve.ask("subscribe", channel="room:A")).subscribe.data
        server.hub.send("room:A", text)
        add(redis_client, "A", text)
        await until(lambda: len(eve.live["room:A"]) == 2)
        assert [json.loads(each) for each in (state, *(one.data for one in eve.live["room:A"]))] == [FOR_OTHERS] * 3


@pytest.mark.extended
@pytest.mark.regular
async def test_each_transport_over_http(serve, redis_client):
    server = await serve("listener", settings={"http_transports": True}, rules=RULES)
    base, token = f"http://127.0.0.1:{server.port}", TOKENS.issue("bob", allow=["room"])
    hello = json.dumps({"id": 1, "connect": {"token": token}}) + '\n{"id":2,"subscribe":{"channel":"room:A"}}'
    async with http_session() as http, event_source.listeners() as listen:
        responses = [
            await http.post(f"{base}/connection/http_stream", data=hello),
            await http.get(f"{base}/connection/sse", params={"cf_connect": hello}),
        ]
        pages = [await listen(base, "room:A", token=token, format=each) for each in ("data", "full", "html")]
        await until(lambda: len(server.hub.members("room:A")) == 5)
        add(redis_client, "A", DEALT)
        lines = [(await page.take(2))[1].data.encode() for page in pages]
        for response in responses:
            lines.append(await response.content.readuntil(b'"tags"'))
            response.close()
    assert [b'{"turn":3,"hands":{"bob":[2]}}' in line for line in lines] == [True] * 5


async def test_render_does_not_see_the_field(serve, redis_client):
    def render(entry):
        if entry.type == "text":
            return json.dumps(f"<p>{entry.data.decode()}</p>").encode()
        if entry.type == "own":
            return json.dumps(DEALT).encode()
        return json.dumps({"was": entry.json(), "raw": entry.fields["data"].decode(), "hands": {"bob": 0}}).encode()

    server = await serve(rules=RULES, render=render)
    bob = await server.peer("A", user="bob")
    add(redis_client, "A", DEALT)
    add(redis_client, "A", DEALT, type="text")
    add(redis_client, "A", None, type="own")
    await bob.has({"was": {"turn": 3}, "raw": '{"turn":3}', "hands": {"bob": [2]}}, '<p>{"turn":3}</p>', FOR_BOB)


def test_the_entry_stays_whole_for_the_other_readers_of_the_process():
    entry = Entry("1-0", [b"subject", b"room:A", b"data", json.dumps(DEALT).encode()])
    publication = Renderer(None, Mock(), Rulebook(["room"], RULES, None))(entry)
    assert json.loads(publication.data) == FOR_OTHERS
    assert entry.json() == json.loads(entry.fields["data"]) == DEALT


@pytest.mark.extended
@pytest.mark.regular
@pytest.mark.parametrize("render", [None, lambda entry: json.dumps(entry.data.decode("latin-1")).encode()])
async def test_data_that_cannot_be_searched_for_the_field_reaches_nobody(serve, redis_client, render, caplog):
    server = await serve(rules=RULES, render=render)
    eve = await server.peer("A", user="eve")
    broken = b'{"a": NaN, "hands": {"ann": "secret"}}'
    add(redis_client, "A", broken, json.dumps(DEALT).encode("utf-16"))
    await server.relay.publish("room:A", "bytes", broken)
    add(redis_client, "A", 1)
    await eve.has(1 if render is None else "1")
    assert len(server.relay.facts.of(HubRenderFailed)) == 3
    assert "secret" not in caplog.text
    with pytest.raises(ValueError, match="JSON"):
        server.hub.send("room:A", broken)


@pytest.mark.extended
@pytest.mark.regular
@pytest.mark.parametrize("publish", [Forward(), lambda member, data: None])
async def test_a_player_cannot_send_the_field(serve, publish):
    server = await serve(rules=RULES, publish=publish)
    for binary in (False, True):
        async with Wire.open(server.url, TOKENS.issue("eve", allow=["room"]), binary) as eve:
            await eve.ask("subscribe", channel="room:A")
            inputs = [b'{"hands":{"ann":[1]}}', rb' {"h\u0061nds":null}', b'{"a":{"hands":1}}', b'"hands"']
            codes = [(await eve.ask("publish", each, channel="room:A")).error.code for each in inputs]
            assert codes == [107, 107, 0, 0]


async def test_a_backend_may_deal_and_its_answers_are_filtered(serve):
    async with Site().running() as site:
        calls = {name: site.url(name) for name in ("subscribe", "publish")}
        rules = {"room": Rules(subscribe="backend", publish="backend", per_user="hands")}
        backend = Backend(secret="the-secret-of-the-tests", timeout=20, **calls)
        server = await serve(backend=backend, rules=rules, publish=Forward())
        bob = await server.peer(user="bob")
        site.answers["subscribe"] = {"result": {"b64data": "/w=="}}
        assert (await bob.subscribe())["code"] == 100
        site.answers["subscribe"] = site.answers["publish"] = {"result": {"data": DEALT}}
        assert (await bob.subscribe())["data"] == FOR_BOB
        assert (await bob.ask("publish", channel="room:A", data=DEALT))["code"] == 107
        assert await bob.ask("publish", channel="room:A", data="deal") == {}
        await bob.has(FOR_BOB)
        assert len(site.asked("publish")) == 1


async def test_spectators_share_one_encoding(serve, redis_client, monkeypatch):
    server = await serve(rules=RULES)
    peers = [await server.peer("A", user=user) for user in ("ann", "bob", "c", "d", "e", "", "")]
    encoded = Mock(wraps=JSON.encode)
    monkeypatch.setattr(JSON, "encode", encoded)
    add(redis_client, "A", DEALT)
    await until(lambda: all(peer.data for peer in peers))
    assert sum("push" in call.args[0] for call in encoded.call_args_list) == 3


async def test_the_hands_count_for_the_limit_of_the_replay_buffer(serve, redis_client):
    server = await serve(rules=RULES, replay_bytes=10_000)
    eve = await server.peer("A", user="eve")
    add(redis_client, "A", *[{"hands": {"ann": "x" * 3000}}] * 10)
    await eve.has(*[{"hands": {}}] * 10)
    assert len(server.hub._rooms.get("room:A").buffer.publications) == 3


@pytest.mark.parametrize("own_field", [None, "cards"])
@pytest.mark.parametrize("source", ["database", "running hub"])
async def test_a_hub_without_the_rule_filters_from_its_start(serve, redis_client, source, own_field):
    ruled = await serve(rules=RULES if source == "running hub" else {})
    if source == "database":
        store = SettingsStore(process_of(ruled.relay).database, ruled.relay.settings)
        store.store(store.read(), {"streams.room.per_user": "hands"})
    else:
        await ruled.relay.__aenter__()
        await asyncio.to_thread(ruled.relay.beat)
    add(redis_client, "A", DEALT)
    rules = {"room": Rules(per_user=own_field, history=100)}
    server = await serve(rules=rules, snapshot=lambda member: Snapshot(DEALT))
    ann = await server.peer()
    assert "bob" not in (await ann.subscribe())["data"]["hands"]
    history = await ann.ask("history", channel="room:A", limit=-1)
    assert [each["data"] for each in history["publications"]] == [FOR_ANN]
    server.hub.send("room:A", DEALT)
    add(redis_client, "A", {"was": DEALT})
    await ann.has(FOR_OTHERS if own_field else FOR_ANN, {"was": FOR_OTHERS})


async def test_a_running_hub_adopts_the_rule_of_a_hub_that_starts_later(serve, sqlite_engine, make_relay, redis_client):
    ruled, unruled = (make_relay(sqlite_engine, heartbeat_interval=0.1) for _ in range(2))
    server = await serve(relay=unruled)
    database = process_of(unruled).database
    # The other process's heartbeat is known from before it had a hub.
    await until(lambda: len(database.effective_settings.running) == 2)
    await until(lambda: not process_of(unruled).deployment.settings_sync._unchecked)
    await serve(relay=ruled, rules=RULES)
    await until(lambda: server.hub._rules.of("room:A").per_user == "hands")
    ann = await server.peer("A", user="ann")
    add(redis_client, "A", DEALT)
    await ann.has(FOR_ANN)


async def test_an_rpc_reply_is_filtered_only_if_it_has_the_private_object(serve):
    server = await serve(rules=RULES, rpc=lambda client, method, data: data)
    for user, view in VIEWS.items():
        assert await (await server.peer(user=user)).ask("rpc", method="echo", data=DEALT) == {"data": view}
    ann = await server.peer()
    for other in ({"hands": 3}, {"hands": [1]}, {"Hands": {"bob": [2]}}, {"game": DEALT}, json.dumps(DEALT), None):
        assert await ann.ask("rpc", method="echo", data=other) == {"data": other}


async def test_an_anonymous_connection_gets_the_rpc_share_of_its_subscription_tokens_user(serve):
    server = await serve(rules=RULES, rpc=lambda client, method, data: data, anonymous=True)
    peer = await server.open()
    await peer.ask("connect")
    # A client that acts as two users gets neither share, because the reply belongs to no channel.
    for channel, user, view in (("room:A", "ann", FOR_ANN), ("room:B", "bob", FOR_OTHERS)):
        assert "epoch" in await peer.ask("subscribe", channel=channel, token=TOKENS.issue(user, channel=channel))
        assert await peer.ask("rpc", method="echo", data=DEALT) == {"data": view}


@pytest.mark.extended
@pytest.mark.regular
async def test_a_backends_rpc_reply_is_filtered_with_the_fields_of_all_streams(serve):
    rules = RULES | {"chat": Rules(per_user="drafts")}
    async with Site().running() as site:
        site.answers["rpc"] = {"result": {"data": DEALT | {"drafts": {"ann": "a", "bob": "b"}}}}
        backend = Backend(secret="s" * 20, rpc=site.url("rpc"), timeout=20)
        server = await serve(rules=rules, backend=backend, command_timeout=60)
        assert await (await server.peer()).ask("rpc", method="m") == {"data": FOR_ANN | {"drafts": {"ann": "a"}}}


@pytest.mark.parametrize("data", [b"", b"\xff\x00", b'{"hands": {', b"[" * 100_000])
def test_a_binary_rpc_reply_passes_unchanged(data):
    assert per_user.view_of_reply(data, ["hands"], "ann") == data
