"""A client that comes back gets all that it has missed, or is told that it has not."""

import asyncio
import random
from typing import Any

import pytest

from tests.support.hub import ELSEWHERE, NEIGHBOUR, add, key
from tests.support.waiting import until
from zzol_relay import BrokerUnavailableError
from zzol_relay.hub import Forward, Limits, NotRecoverableError, Rules
from zzol_relay.hub.rooms.positions import entry_id_of, offset_of
from zzol_relay.hub.rooms.publication import Publication
from zzol_relay.hub.rooms.replay_buffer import BufferUsage, ReplayBuffer
from zzol_relay.hub.rooms.shard import HubShard


@pytest.fixture
async def away(serve):
    """A client that was in room A when it had no entry, on a server that has stopped since."""
    server = await serve()
    peer = await server.peer("A")
    await server.hub.stop()
    return peer


async def test_many_clients_that_come_back_at_once_share_a_few_reads(serve, away, redis_client):
    add(redis_client, "A", 1, 2)
    server = await serve(user_connections=200)
    peers = [await server.peer(like=away) for _ in range(101)]
    redis_client.config_resetstat()
    assert all(each["recovered"] for each in await asyncio.gather(*(peer.subscribe() for peer in peers[1:])))
    await peers[0].subscribe()
    assert (server.how()[0], server.how()[-1]) == ("stream", "memory")
    assert redis_client.info("commandstats")["cmdstat_xrevrange"]["calls"] <= 5
    add(redis_client, "A", 3)
    for peer in peers:
        await peer.has(1, 2, 3)


@pytest.mark.parametrize("why", ["epoch", "invalid", "future", "trimmed", "far in entries", "far in bytes"])
async def test_a_client_that_cannot_recover_gets_no_part_of_what_it_missed(why, serve, away, redis_client):
    add(redis_client, "A", *range(50))
    if why == "trimmed":
        redis_client.xtrim(key("A"), maxlen=49, approximate=False)
    limits = {"far in entries": {"history_entries": 10}, "far in bytes": {"max_buffered": 4000}}.get(why, {})
    claims: Any = {"epoch": {"epoch": "old"}, "invalid": {"offset": 4095}, "future": {"offset": 1 << 52}}.get(why, {})
    server = await serve(**limits)
    peer = await server.peer(like=away)
    assert (await peer.subscribe(flag=2, **claims))["code"] == 112
    result = await peer.subscribe(**claims)
    assert (result["was_recovering"], result["recovered"], server.how()) == (True, False, why.split()[:1])
    add(redis_client, "A", "new")
    await peer.has("new")


@pytest.mark.extended
@pytest.mark.parametrize("hidden", [False, True])
async def test_a_quiet_room_recovers_after_its_last_entry_was_trimmed(hidden, serve, redis_client):
    """But not a client that lacks this entry, even if the first server did not show it."""
    first = await serve(position_interval=0.05, render=lambda entry: None if hidden else entry.data)
    peer = await first.peer("A")
    behind = await first.peer(like=peer)
    add(redis_client, "A", 1)
    await first.has_read(add(redis_client, NEIGHBOUR, *range(10))[-1])
    await asyncio.to_thread(first.relay.facts.wait_for_beats, "hub positions", 2)
    redis_client.xtrim(key("A"), maxlen=3, approximate=False)
    second = await serve()
    await second.peer("A", like=peer)
    await second.peer("A", like=behind)
    assert second.how() == ["trimmed" if hidden else "stream", "trimmed"]


async def test_a_stopped_hub_can_start_again_without_a_gap(serve, redis_client):
    server = await serve()
    peer = await server.peer("A")
    await server.has_read(add(redis_client, NEIGHBOUR, 1, 2)[-1])
    await server.hub.stop()
    assert await peer.closed() == 3001
    add(redis_client, "A", 1)
    redis_client.xtrim(key("A"), maxlen=2, approximate=False)
    await server.hub.start()
    await (await server.peer("A", like=peer)).has(1)


async def test_a_loss_concerns_the_channels_of_its_shard_once(serve, redis_client):
    server = await serve()
    peer = await server.peer("A", ELSEWHERE)
    add(redis_client, "A", 1)
    await peer.has(1)
    redis_client.delete(key("A"), key("A") + ":shard")
    add(redis_client, "A", "after the loss")
    assert await peer.push() == {"channel": "room:A", "unsubscribe": {"code": 2500, "reason": "insufficient state"}}
    assert not (await peer.subscribe_retrying())["recovered"]
    add(redis_client, "A", 2)
    await peer.has(1, 2)
    add(redis_client, ELSEWHERE, 3)
    await peer.has(1, 2, 3)
    assert not peer.pushes


async def test_a_client_that_enters_during_a_loss_tries_again(serve, redis_client):
    async def snapshot(member):
        if member.user == "bob":
            redis_client.flushall()
            add(redis_client, "A", 1)
            await ann.push()

    server = await serve(snapshot=snapshot)
    ann, bob = await server.peer("A"), await server.peer(user="bob")
    assert (await bob.subscribe())["temporary"]


@pytest.mark.parametrize("left", [0, 1])
async def test_entries_that_were_trimmed_before_the_hub_read_them_are_a_loss(
    left, serve, redis_proxy, proxied_url, redis_client
):
    server = await serve(settings={"redis_url": proxied_url})
    peer = await server.peer("A")
    redis_proxy.refuse()
    redis_proxy.cut()
    add(redis_client, "A", 1, 2, 3)
    redis_client.xtrim(key("A"), maxlen=left, approximate=False)
    redis_proxy.refuse(False)
    assert (await peer.push())["unsubscribe"]["code"] == 2500
    assert not (await peer.subscribe_retrying())["recovered"]
    assert not peer.data


async def test_a_client_gets_no_entries_from_behind_a_gap(serve, redis_client):
    peer = await (await serve()).peer("A")
    with redis_client.pipeline() as at_once:
        for number in (1, 2):
            at_once.xadd(key("A"), {"subject": "room:A", "data": number}, maxlen=1, approximate=False)
        at_once.execute()
    assert (await peer.push())["unsubscribe"]["code"] == 2500
    assert not peer.data, "with their offsets it would recover at another server"
    assert not (await peer.subscribe_retrying())["recovered"]


async def test_a_client_recovers_many_channels_that_together_exceed_its_buffer(serve, redis_client):
    server, rooms = await serve(), "ABCDEFGHIJ"
    peer = await server.peer(*rooms)
    await peer.cut()
    for room in rooms:
        await server.has_read(add(redis_client, room, *["x" * 50_000] * 4)[-1])
    back = await server.peer(like=peer)
    results = await asyncio.gather(*map(back.subscribe_retrying, rooms))
    assert ([each.get("recovered") for each in results], len(back.data)) == ([True] * 10, 40)


@pytest.mark.extended
async def test_a_busy_room_recovers_while_other_rooms_have_all_the_memory(
    serve, away, redis_proxy, proxied_url, redis_client
):
    peer = await (await serve(settings={"redis_url": proxied_url}, replay_total_bytes=1)).peer(like=away)
    redis_proxy.delay(0.02)
    entering, sent = asyncio.create_task(peer.subscribe()), 0
    while not entering.done():
        add(redis_client, "A", sent)
        sent += 1
        await asyncio.sleep(0.01)
    assert entering.result().get("recovered")
    await peer.has(*range(sent))


async def test_a_stop_ends_calls_that_wait_for_a_shard(serve, redis_client):
    server = await serve()
    peer = await server.peer("A")
    # After this loss the hub waits for the last entry, which is gone.
    with redis_client.pipeline() as at_once:
        at_once.xadd(key("A"), {"data": 1}, "1-0").xadd(key("A"), {"data": 2}, "2-0").xdel(key("A"), "2-0")
        at_once.delete(key("A") + ":shard").execute()
    await peer.push()
    waiting = asyncio.create_task(server.hub.history("room:A"))
    await asyncio.sleep(0)
    await server.hub.stop()
    with pytest.raises(BrokerUnavailableError):
        await asyncio.wait_for(waiting, 15)


async def test_without_redis_clients_recover_from_memory_or_try_again(
    serve, away, redis_proxy, proxied_url, redis_client
):
    add(redis_client, "A", 1)
    server = await serve(settings={"redis_url": proxied_url})
    inside = await server.peer("A")
    near, far = await server.peer(like=inside), await server.peer(like=away)
    add(redis_client, "A", 2)
    await inside.has(2)
    redis_proxy.refuse()
    redis_proxy.cut()
    assert (await near.subscribe())["recovered"]
    assert (await far.subscribe())["temporary"]
    assert (await far.subscribe(ELSEWHERE))["temporary"]
    add(redis_client, "A", 3)
    redis_proxy.refuse(False)
    assert (await far.subscribe_retrying())["recovered"]
    await asyncio.gather(inside.has(2, 3), near.has(2, 3), far.has(1, 2, 3))


async def test_a_server_that_is_behind_a_client_repeats_nothing(
    serve, redis_proxy, proxied_url, redis_client, monkeypatch
):
    fast, lagging = await serve(), await serve(settings={"redis_url": proxied_url})
    ann, inside = await fast.peer("A"), await lagging.peer("A")
    # Its reader hears nothing more. The past of a room is read on a new connection.
    redis_proxy.forget_connections()
    add(redis_client, "A", 1)
    await ann.has(1)

    history, answers = HubShard.history, []

    async def read_and_note(*arguments, **options):
        answers.append(await history(*arguments, **options))
        return answers[-1]

    monkeypatch.setattr(HubShard, "history", read_and_note)
    back = await lagging.peer(like=ann)
    subscribing = asyncio.create_task(back.subscribe_retrying())
    await until(lambda: answers)
    assert not inside.data
    redis_proxy.cut()
    assert (await subscribing)["recovered"]
    add(redis_client, "A", 2)
    await inside.has(1, 2)
    await back.has(2)


async def test_each_entry_comes_once_while_clients_move_between_a_fast_and_a_lagging_server(
    serve, redis_proxy, proxied_url, redis_client
):
    limits = {"replay_entries": 3, "position_interval": 0.01, "messages_per_second": 1000}
    servers = [await serve(**limits), await serve(settings={"redis_url": proxied_url}, **limits)]
    redis_proxy.delay(0.01)
    chance, sent = random.Random(1), list(range(200))

    async def wander(peer):
        got: list[int] = []
        while len(got) < len(sent):
            await asyncio.sleep(chance.uniform(0, 0.02))
            await peer.cut()
            got += peer.data
            peer = await chance.choice(servers).peer("A", like=peer)
        return got

    wandering = asyncio.gather(*map(wander, [await servers[0].peer("A") for _ in range(4)]))
    for number in sent:
        add(redis_client, "A", number)
        add(redis_client, NEIGHBOUR, "other")
        if number % 70 == 69:
            redis_proxy.cut()
        await asyncio.sleep(chance.choice((0, 0, 0.02)))
    assert await asyncio.wait_for(wandering, 60) == [sent] * 4


async def test_render_can_say_that_an_entry_is_not_recoverable(serve, redis_client):
    def render(entry):
        if entry.data == b"2":
            raise NotRecoverableError
        return entry.data

    peer = await (await serve(render=render)).peer("A")
    add(redis_client, "A", 1, 2, 3)
    assert (await peer.push())["unsubscribe"]["code"] == 2500
    assert not (await peer.subscribe())["recovered"]
    assert not peer.data


async def test_history_honors_limit_since_and_reverse(serve, redis_client):
    offsets = [offset_of(each) for each in add(redis_client, "A", *range(7))]
    peer = await (await serve(replay_entries=4, rules={"room": Rules(history=4)})).peer("A")

    async def history(**request):
        result = await peer.ask("history", channel="room:A", **request)
        return result.get("code") or [each["data"] for each in result["publications"]]

    assert await history() == []
    assert await history(limit=-1) == [3, 4, 5, 6]
    assert await history(limit=2, reverse=True) == [6, 5]
    assert await history(limit=2, since={"offset": offsets[3]}) == [4, 5]
    assert await history(limit=9, since={"offset": offsets[5]}, reverse=True) == [4, 3]
    assert await history(limit=9, since={"offset": offsets[0]}) == 112
    assert await history(limit=9, since={"offset": offsets[5], "epoch": "old"}) == 112


async def test_the_application_finds_what_it_has_just_published_in_the_history(serve, redis_client):
    hub = (await serve()).hub
    for count in range(3):
        assert len((await hub.history("room:A", -1))["publications"]) == count
        add(redis_client, "A", count)


async def test_a_client_finds_its_own_publication_in_the_history_of_each_channel(serve, monkeypatch):
    caught_up = []
    catch_up = HubShard.catch_up

    async def spy(shard):
        caught_up.append(shard.key)
        await catch_up(shard)

    rooms = ["A", ELSEWHERE]
    peer = await (await serve(publish=Forward(), rules={"room": Rules(history=100)})).peer(*rooms)
    for room in rooms:
        await peer.ask("publish", channel=f"room:{room}", data=room)
    monkeypatch.setattr(HubShard, "catch_up", spy)
    for room in rooms * 2:
        history = await peer.ask("history", channel=f"room:{room}", limit=1)
        assert [each["data"] for each in history["publications"]] == [room]
    # The hub usually reads an entry in time anyway, so check that it has made sure, and only once.
    assert caught_up == [key(room) for room in rooms]


async def test_a_shard_is_read_only_while_it_has_rooms(serve, redis_client):
    server = await serve(replay_linger=0.01, ping_interval=0.2)
    peer = await server.peer("A")
    assert [each.stream_key for each in server.relay.subscriptions()] == [key("A")]
    await peer.leave()
    await until(lambda: not server.relay.subscriptions())
    add(redis_client, "A", 1)
    assert (await peer.subscribe())["recovered"]
    await peer.has(1)


def test_offsets_fit_into_javascript_and_never_name_the_wrong_entry():
    for entry_id in ("0-0", "1800000000000-0", "1800000000000-4094", "3900000000000-7"):
        assert entry_id_of(offset_of(entry_id)) == entry_id
    for entry_id in ("1-1", "1800000000000-4095", "1800000000000-4096", "9900000000000-0"):
        assert entry_id_of(offset_of(entry_id)) is None
        assert offset_of(entry_id) < 2**53


def test_replay_buffers_stay_within_their_own_and_their_common_limit():
    total, limits = BufferUsage(), Limits(replay_bytes=3500, replay_total_bytes=6000)
    first, second = ReplayBuffer("0-0", limits, total), ReplayBuffer("0-0", limits, total)
    publications = [Publication(b"1" * 1000, f"{number}-0") for number in range(1, 10)]
    first.extend(publications)
    assert (first.after("5-0"), first.after("6-0")) == (None, publications[6:])
    second.extend(publications)
    assert (first.start, second.start) == ("7-0", "6-0"), "the quiet one gives way"
    first.clear("9-0")
    first.prepend("0-0", publications[:2], "2-0")
    assert first.start == "9-0", "it would have a gap"
    second.clear("9-0")
    assert total.bytes == 0
