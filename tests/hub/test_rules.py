"""What is set for each stream, and the default stream."""

import asyncio

import pytest

from tests.support.hub import TOKENS, add
from tests.support.waiting import until
from tests.support.wire import Wire
from zzol_relay import ConfigurationError, Stream
from zzol_relay.hub import Forward, Rules


async def history(peer, **request):
    result = await peer.ask("history", **{"channel": "room:A", "limit": -1} | request)
    return result.get("code") or [each["data"] for each in result["publications"]]


async def test_presence_and_joins_are_set_for_each_stream(serve, redis_client):
    rules = {"room": Rules(presence=False, joins="always"), "chat": Rules(joins="off")}
    one, two = await serve(presence=True, rules=rules), await serve(presence=True, rules=rules)
    ann, bob = await one.peer(), await two.peer(user="bob")
    for peer in (ann, bob):
        await peer.ask("subscribe", channel="chat:A", join_leave=True)
        await peer.subscribe()
    await until(lambda: len(ann.pushes) == 2)
    await bob.leave()
    await until(lambda: len(ann.pushes) == 3)
    assert {push["channel"] for push in ann.pushes} == {"room:A"}
    assert ann.pushes[2]["leave"]["info"] == {"client": bob.id, "user": "bob"}
    assert (await ann.ask("presence", channel="room:A"))["code"] == 108
    assert await ann.ask("presence_stats", channel="chat:A") == {"num_clients": 2, "num_users": 2}
    assert not redis_client.keys("*chat*:news")


async def test_rules_and_callbacks_must_both_agree(serve):
    got = []
    server = await serve(
        anonymous=True, rules={"room": Rules(subscribe="user", publish="nobody"), "chat": Rules(publish="user")},
        subscribe=lambda member: member.key != "closed", publish=lambda member, data: got.append(data),
    )  # fmt: skip
    ann, nobody = await server.peer("A"), await server.open()
    await nobody.ask("connect")
    assert [(await ann.subscribe("closed"))["code"], (await nobody.subscribe())["code"]] == [103, 103]
    for peer in (ann, nobody):
        await peer.ask("subscribe", channel="chat:A")
    asked = [(ann, "room:A"), (nobody, "chat:A"), (ann, "chat:A")]
    answers = [await peer.ask("publish", channel=channel, data=n) for n, (peer, channel) in enumerate(asked)]
    assert ([answer.get("code") for answer in answers], got) == ([103, 103, None], [2])


@pytest.mark.parametrize("who", ["token", "user"])
async def test_a_callback_only_narrows_the_rule(serve, who):
    server = await serve(rules={"room": Rules(subscribe=who)}, subscribe=lambda member: member.key != "full")
    eve = await server.open()
    await eve.ask("connect", token=TOKENS.issue("eve", allow=["room:B", "room:full"]))
    codes = [(await eve.subscribe(room)).get("code") for room in ("A", "B", "full")]
    assert codes == [103 if who == "token" else None, None, 103]


@pytest.mark.parametrize(
    ("rules", "advice"),
    [
        (Rules(), "'room' needs one.*token.*user.*anyone"),
        (Rules(personal=True), "'room' needs one"),
        (Rules(subscribe="user", without_subscription=["history"]), "remove without_subscription"),
    ],
)
async def test_a_callback_needs_a_rule_and_cannot_be_bypassed(sqlite_engine, make_relay, rules, advice):
    relay = make_relay(sqlite_engine, start=False)
    with pytest.raises(ConfigurationError, match=advice):
        relay.hub("room", tokens=TOKENS, rules={"room": rules}, subscribe=lambda member: True)


@pytest.mark.parametrize("who", ["anyone", "user"])
async def test_names_that_centrifugo_restricts_need_a_token_that_allows_them(serve, who):
    server = await serve(rules={"room": Rules(subscribe=who, history=100, without_subscription=["history"])})
    eve, boss = await server.open(), await server.peer(user="boss")
    await eve.ask("connect", token=TOKENS.issue("eve"))
    for command in ("history", "subscribe"):
        for channel in ("room:$staff", "room:dialog#1,2", "room:#1"):
            assert (await eve.ask(command, channel=channel))["code"] == 103
            assert "code" not in await boss.ask(command, channel=channel)
        assert "code" not in await eve.ask(command, channel="room:US$")


@pytest.mark.parametrize("who", ["anyone", "user"])
async def test_a_key_with_the_private_prefix_needs_a_token_that_allows_it(serve, who):
    rules = {"room": Rules(subscribe=who, private_prefix="_", history=100, without_subscription=["history"])}
    server = await serve(rules=rules, default_stream="room")
    ann, bob = await server.open(), await server.open()
    await ann.ask("connect", token=TOKENS.issue("ann"))
    await bob.ask("connect", token=TOKENS.issue("bob", allow=["room:_A"]))
    for command in ("history", "subscribe"):
        asked = [(ann, "_A"), (ann, "room:_A"), (bob, "_B"), (bob, "_A")]
        answers = [await peer.ask(command, channel=channel) for peer, channel in asked]
        assert [answer.get("code") for answer in answers] == [103, 103, 103, None]
    assert "code" not in await ann.ask("subscribe", channel="A_")
    assert "code" not in await ann.ask("subscribe", channel="_A", token=TOKENS.issue("ann", channel="_A"))
    await server.hub.subscribe("_B", "ann")
    await until(lambda: server.hub.members("_B"))


async def test_a_durable_stream_takes_clients_messages_only_if_they_are_ephemeral(serve, sqlite_engine, make_relay):
    async with make_relay(sqlite_engine, [Stream(name="room", shards=2, durable=True)], start=False) as relay:
        with pytest.raises(ConfigurationError, match=r"'room' is durable.*Record them.*ephemeral"):
            relay.hub("room", tokens=TOKENS, publish=Forward())
        relay.hub("room", tokens=TOKENS, publish=Forward(), rules={"room": Rules(publish="nobody")})
        relay.hub("room", tokens=TOKENS, publish=lambda member, data: None)
        ann = await (await serve(relay=relay, publish=Forward(), rules={"room": Rules(ephemeral=True)})).peer("A")
        # This hub doesn't declare the stream as durable, so only the database can tell it.
        bob = await (await serve(publish=Forward())).peer("A", user="bob")
        assert (await bob.ask("publish", channel="room:A", data=1))["code"] == 108
        assert await ann.ask("publish", channel="room:A", data=2) == {}
        await ann.has(2)


@pytest.mark.parametrize("publish", [Forward(), lambda member, data: None], ids=["forward", "callback"])
def test_a_publish_handler_does_not_open_a_second_stream_by_default(sqlite_engine, make_relay, publish):
    relay = make_relay(sqlite_engine, [Stream(name="chat"), Stream(name="news")], start=False)

    def hub(**rules):
        return relay.hub("chat", "news", tokens=TOKENS, publish=publish, rules=rules)

    with pytest.raises(ConfigurationError, match=r"""publish rule to 'chat', 'news'.*Rules\(publish="nobody"\)"""):
        hub()
    with pytest.raises(ConfigurationError, match="publish rule to 'news':"):
        hub(chat=Rules(publish="user"))
    hub(news=Rules(publish="nobody"))
    hub(news=Rules(subscribe="nobody"))
    hub(chat=Rules(publish="user"), news=Rules(publish="anyone"))
    relay.hub("chat", tokens=TOKENS, publish=publish)


async def test_a_client_reads_the_history_only_if_the_stream_has_the_rule(serve, redis_client, caplog):
    server = await serve(rules={"chat": Rules(history=0)})
    ann = await server.peer("A", "B")
    start = ann.positions["room:A"]
    add(redis_client, "A", "before Eve came")
    await ann.has("before Eve came")
    eve = await server.peer("A", user="eve")
    await eve.ask("subscribe", channel="chat:A")

    assert [await history(eve), await history(eve, limit=0), await history(ann, channel="room:B")] == [108] * 3
    assert await history(eve, channel="chat:A") == 108
    (warning,) = (record for record in caplog.records if "history" in record.getMessage())
    assert warning.stream == "room"
    assert "Rules(history=" in warning.getMessage()

    # Neither the backend nor recovery needs the rule.
    assert len((await server.hub.history("room:A", -1))["publications"]) == 1
    returning = await server.peer()
    assert (await returning.subscribe(**start))["recovered"]
    assert returning.data == ["before Eve came"]


async def test_beyond_the_history_size_a_client_does_not_recover(serve, redis_client):
    rules = {"room": Rules(history=2), "chat": Rules(history=0)}
    server = await serve(rules=rules)
    ann = await server.peer("A")
    places = []
    for number in range(3):
        places.append(ann.positions["room:A"])
        add(redis_client, "A", number)
        await ann.has(*range(number + 1))
    for each in (server, await serve(rules=rules)):
        far, near = await each.peer(), await each.peer()
        assert not (await far.subscribe(**places[0]))["recovered"]
        assert (await near.subscribe(**places[1]))["recovered"]
        assert (far.data, near.data) == ([], [1, 2])
        assert [await history(far), await history(far, reverse=True)] == [[1, 2], [2, 1]]
        assert [await history(far, since=place) for place in places[1:]] == [[1, 2], [2]]
    add(redis_client, "A", 3)
    await ann.has(0, 1, 2, 3)
    assert await history(ann, since=places[1]) == 112
    await ann.ask("subscribe", channel="chat:A")
    assert await history(ann, channel="chat:A") == 108


async def test_a_history_may_be_longer_than_those_of_other_streams(serve, redis_client):
    add(redis_client, "A", *range(8))
    ann = await (await serve(rules={"room": Rules(history=5)}, replay_entries=2)).peer("A")
    assert await history(ann) == [3, 4, 5, 6, 7]


async def test_commands_without_a_subscription_need_the_right_to_subscribe(serve):
    rules = {"room": Rules(history=100, without_subscription=["publish", "history", "presence"])}
    left = []
    server = await serve(rules=rules, presence=True, publish=Forward(), unsubscribe=left.append)
    ann, bob = await server.peer("A"), await server.open()
    await bob.ask("connect", token=TOKENS.issue("bob", allow=["room:A", "chat"]))
    for number in range(5):
        assert await bob.ask("publish", channel="room:A", data=number) == {}
        assert await history(bob) == list(range(number + 1))
    await ann.has(*range(5))
    assert list((await bob.ask("presence", channel="room:A"))["presence"]) == [ann.id]
    for command in ("publish", "history", "presence", "presence_stats"):
        answers = [await bob.ask(command, channel=channel) for channel in ("room:B", "chat:A", "room: ", "room")]
        assert [answer["code"] for answer in answers] == [103, 103, 102, 102]
    assert (bob.data, left) == ([], [])


@pytest.mark.extended
async def test_clients_of_the_default_stream_see_the_name_that_they_used(serve, redis_client):
    server = await serve(default_stream="room", presence=True, publish=Forward(), rules={"room": Rules(history=100)})
    ann, bob = await server.peer(), await server.peer("A", user="bob")
    start = await ann.ask("subscribe", channel="A", join_leave=True, token=TOKENS.issue("ann", channel="A"))
    async with Wire.open(server.url, TOKENS.issue("cy", allow=["room:A"]), True) as wire:
        await wire.ask("subscribe", channel="A")
        assert await ann.ask("publish", channel="A", data=1) == {}
        await asyncio.gather(ann.has(1), bob.has(1), until(lambda: wire.live["A"]))
    assert (list(ann.positions), list(bob.positions)) == (["A"], ["room:A"])
    assert (await ann.push())["channel"] == "A"
    assert await history(ann, channel="A") == [1]
    assert "code" not in await ann.ask("sub_refresh", channel="A", token=TOKENS.issue("ann", channel="A"))
    assert len((await server.hub.history("A", -1))["publications"]) == 1

    # The other name is the same channel, and giving it up does not end the subscription.
    assert (await ann.subscribe())["code"] == 105
    await ann.leave()
    (member,) = (each for each in server.hub.members("A") if each.user == "ann")
    member.send(2)
    member.unsubscribe()
    await until(lambda: [push["channel"] for push in ann.pushes if "unsubscribe" in push] == ["A"])
    again = await ann.ask("subscribe", channel="A", recover=True, epoch=start["epoch"], offset=start["offset"])
    assert (again["recovered"], ann.data) == (True, [1, 2, 1])
    both = await asyncio.gather(bob.ask("subscribe", channel="B"), bob.subscribe("B"))
    assert sorted(each.get("code", 0) for each in both) == [0, 105]
    assert [(await bob.ask("subscribe", channel=name))["code"] for name in ("other:A", "")] == [102, 102]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (lambda: {"rules": {"rooms": Rules()}}, "'rooms' is not one of the streams"),
        (lambda: {"rules": {"room": {"presence": True}}}, "to Rules objects"),
        (lambda: {"default_stream": "lobby"}, "default_stream: 'lobby' is not one"),
        (lambda: {"rules": {"room": Rules(publish="user")}}, "publish=Forward"),
        (lambda: Rules(history=-1), "history: must be at least 0"),
        (lambda: Rules(joins="all"), "'off', 'asked', 'always'"),
        (lambda: Rules(without_subscription=["rpc"]), "without_subscription: 'rpc'"),
    ],
)
async def test_mistakes_are_explained(serve, options, said):
    with pytest.raises(ConfigurationError, match=said):
        await serve(**options())
