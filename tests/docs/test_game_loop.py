"""The arena's game loop with another game, in one process."""

import asyncio
import json
import shutil
import time
from contextlib import AsyncExitStack
from dataclasses import replace

import msgspec
import pytest
from sqlalchemy.orm import sessionmaker

from docs.examples.arena import game_loop
from docs.examples.arena.game_loop import GameLoop, Room, apply
from tests.support.counting_game import CREATE_TABLE, GAME, SECRET, STREAMS, Count, frames, results
from tests.support.hub import Peer, serving
from tests.support.outbox import column, execute
from tests.support.waiting import MAX_WAIT, until
from tests.support.web import answers
from zzol_relay import Entry
from zzol_relay.embedded import free_port
from zzol_relay.hub import Rules, Tokens

pytestmark = pytest.mark.docs

OWNED = Room("match", "0", tick=10, owner="a", token=2, expires_at=5000)


def entry(kind, owner, token, tick, at, match="match"):
    data = json.dumps([match, owner, token, tick, 1]).encode()
    return Entry(f"{at}-0", [b"type", f"loop.{kind}".encode(), b"data", data])


REJECTED = {
    "a claim during the lease": entry("claimed", "b", 2, 10, at=4999),
    "a claim from an old state": entry("claimed", "b", 2, 9, at=5000),
    "a frame of the previous owner": entry("frame", "b", 1, 11, at=4000),
    "a frame of the owner's previous lease": entry("frame", "a", 1, 11, at=4000),
    "a frame of another match": entry("frame", "a", 2, 11, at=4000, match="other"),
    "a frame of an unknown owner that is behind": entry("frame", "b", 3, 9, at=4000),
    "a result after the lease": entry("finished", "a", 2, 11, at=5000),
    "a release by the previous owner": entry("released", "b", 1, 10, at=4000),
    "a second opening": entry("opened", "", 0, 0, at=4000, match="other"),
}


@pytest.mark.parametrize("case", REJECTED)
def test_the_fence_rejects(case):
    assert apply(OWNED, REJECTED[case]) == (OWNED, False)


@pytest.mark.parametrize("token", [2, 3])
def test_after_a_lost_claim_the_owner_that_is_ahead_wins(token):
    room, is_shown = apply(OWNED, entry("frame", "b", token, 30, at=4000))
    assert (room.owner, room.tick, is_shown) == ("b", 30, True)


@pytest.fixture
async def start(engine, relay_tables, make_relay, monkeypatch):
    """``await start(rules=None, **fields of the game)`` returns a running loop and its hub."""
    monkeypatch.setattr(game_loop, "LEASE_MS", 60_000)
    execute(engine, CREATE_TABLE)
    async with AsyncExitStack() as stack:

        async def start(rules=None, **fields):
            relay = await stack.enter_async_context(make_relay(engine, STREAMS, start=False))
            loop = GameLoop(relay, sessionmaker(engine), replace(GAME, **fields), frames="room", inputs="inputs")
            await stack.enter_async_context(loop.running())
            return loop, await stack.enter_async_context(serving(relay, render=loop.render, rules=rules))

        yield start


async def play(loop, served, key="A"):
    peer = await served.peer(key)
    assert await loop.open(key, Count())
    await more_frames(peer, 1)
    return peer


async def more_frames(peer, count=3):
    wanted = len(frames(peer)) + count
    await until(lambda: len(frames(peer)) >= wanted)


async def test_a_match_ends_with_its_saved_result_and_frees_its_memory(start, engine):
    loop, served = await start()
    peer = await play(loop, served)
    assert not await loop.open("A", Count())
    loop.submit("A", "ann", "end")
    await until(lambda: results(peer))
    assert results(peer) == column(engine, "SELECT pid FROM result")
    await until(lambda: not (loop.rooms or loop._own or loop._saves or loop._claims or loop._unsent))
    await play(loop, served)


@pytest.mark.parametrize("word", ["raise", "grow", "wrong type"])
async def test_a_failed_step_is_undone_and_stops_no_room(start, caplog, word):
    loop, served = await start()
    peers = [await play(loop, served, key) for key in "AB"]
    loop.submit("A", "ann", word)
    await until(lambda: "a step of room A failed" in caplog.text)
    for peer in peers:
        await more_frames(peer)
        assert frames(peer)[-1]["words"] == []
        assert frames(peer)[-1]["tick"] == len(frames(peer))
    assert SECRET not in caplog.text


async def test_a_failing_view_logs_no_hidden_state(start, caplog):
    loop, served = await start(view=lambda count: {}[count.secret])
    await served.peer("A")
    await loop.open("A", Count())
    await until(lambda: "KeyError" in caplog.text)
    assert SECRET not in caplog.text


async def test_hidden_state_and_inputs_reach_no_client(start, monkeypatch):
    loop, served = await start({"room": Rules(history=100)})
    messages = []
    peer = await served.peer("A")
    absent = await served.peer(like=peer)
    take = peer._take
    monkeypatch.setattr(peer, "_take", lambda reply: (messages.append(reply), take(reply)))
    # This hub serves the inputs by mistake.
    assert "epoch" in await peer.ask("subscribe", channel="inputs:B")
    loop.submit("B", "bob", SECRET)
    await loop.open("A", Count())
    await more_frames(peer)
    recovery = await absent.subscribe()
    history = await peer.ask("history", channel="room:A", limit=100)
    assert recovery["publications"]
    assert history["publications"]
    # A new process reads the past from Redis.
    _, other = await start({"room": Rules(history=100)})
    newcomer = await other.peer()
    messages += [recovery, await newcomer.subscribe(), await newcomer.ask("history", channel="room:A", limit=100)]
    assert SECRET not in json.dumps(messages)
    assert loop.id not in json.dumps(messages)


async def test_players_get_other_events_but_no_claims_or_stale_frames(start):
    loop, served = await start()
    peer = await play(loop, served)
    room = loop.rooms["A"]
    for kind in ("claimed", "frame", "finished", "closed"):
        await served.relay.publish("room:A", f"loop.{kind}", [room.match, "stale", room.token - 1, 999, {"tick": -1}])
    await served.relay.publish("room:A", "said", {"text": "hi"})
    await until(lambda: {"text": "hi"} in peer.data)
    await more_frames(peer)
    assert [frame["tick"] for frame in frames(peer)] == list(range(1, len(peer.data)))


async def test_each_player_can_have_a_view_of_their_own(start):
    loop, served = await start({"room": Rules(per_user="frame")}, view=lambda count: {"ann": 1, "bob": 2})
    peer = await play(loop, served)
    assert frames(peer)[0] == {"ann": 1}
    loop.submit("A", "ann", "end")
    await until(lambda: results(peer))


async def test_inputs_are_validated_bounded_and_sent_as_one_entry(start):
    loop, served = await start()
    peer = await play(loop, served)
    batches = []
    async with served.relay.subscribe("inputs", lambda stream, entries: batches.extend(entries)):
        assert not loop.submit("A", "ann", 7)
        assert not loop.submit("A", "ann", "\ud800")
        assert not loop.submit("A", "ann", "x" * game_loop.MAX_INPUT_BYTES)
        words = [str(number) for number in range(40)]
        for word in words:
            assert loop.submit("A", "ann", word)
        loop.submit("A", "bob", "hi")
        loop.submit("no valid key" * 100, "bob", "hi")
        await until(lambda: frames(peer)[-1]["words"])
    assert frames(peer)[-1]["words"] == [*words[-game_loop.MAX_INPUTS_PER_TICK :], "hi"]
    assert len(batches) == 1


async def test_a_state_that_does_not_fit_its_type_opens_no_room(start):
    loop, _ = await start()
    with pytest.raises(msgspec.ValidationError, match="tick"):
        await loop.open("A", Count(tick=0.5))


async def test_a_late_tick_causes_no_burst(start):
    times = []

    def step(count, inputs):
        if not times:
            time.sleep(0.4)
        times.append(time.monotonic())

    loop, _ = await start(step=step)
    await loop.open("A", Count())
    await until(lambda: len(times) > 5)
    assert times[5] - times[0] > 0.19


async def test_new_rooms_spread_over_the_loops(start, monkeypatch):
    # After a stall that is longer than the jitter, all claims are due at once, and one loop wins them.
    monkeypatch.setattr(game_loop, "CLAIM_JITTER_SECONDS", 2)
    first, _ = await start()
    second, _ = await start()
    await asyncio.gather(*(first.open(str(number), Count()) for number in range(24)))
    await until(lambda: all(room.owner for room in first.rooms.values()))
    assert {room.owner for room in first.rooms.values()} == {first.id, second.id}


@pytest.mark.parametrize("words", [[], ["raise"]], ids=["abandoned", "failing"])
async def test_an_idle_room_is_closed_without_a_result(start, engine, monkeypatch, words):
    monkeypatch.setattr(game_loop, "IDLE_TIMEOUT_SECONDS", 0.2)
    loop, served = await start()
    peer = await served.peer("A")
    await loop.open("A", Count(words=words))
    await until(lambda: {"closed": True} in peer.data)
    await until(lambda: not (loop.rooms or loop._own))
    assert column(engine, "SELECT pid FROM result") == []


async def test_a_result_is_shown_only_after_a_failed_save_was_repeated(start, engine, monkeypatch):
    monkeypatch.setattr(game_loop, "LEASE_MS", 500)
    shown_at_each_save = []

    def save(session, key, result):
        GAME.save(session, key, result)
        shown_at_each_save.append(list(peer.data))
        if len(shown_at_each_save) == 1:
            raise ConnectionError

    loop, served = await start(step=lambda count, inputs: 0, save=save)
    peer = await served.peer("A")
    await loop.open("A", Count())
    await peer.has({"result": 0})
    assert shown_at_each_save == [[], []]
    assert column(engine, "SELECT pid FROM result") == [0]


async def test_a_match_that_is_decided_twice_keeps_its_first_result(start, engine):
    loop, served = await start(step=lambda count, inputs: count.tick)
    peer = await served.peer("A")
    for result in (1, 2):
        await loop.rooms.publish("room:A", "loop.opened", ["a" * 32, "", 0, 0, {"tick": result}])
        await until(lambda: not loop.rooms)
    await served.relay.publish("room:A", "said", "bye")
    await peer.has({"result": 1}, "bye")
    assert column(engine, "SELECT event_type FROM zzol_outbox_event ORDER BY id")[:2] == ["result", "loop.saved"]
    assert column(engine, "SELECT pid FROM result") == [1]


async def test_the_program_of_the_guide_plays_a_match(page, run_program, engine, relay_tables, tmp_path):
    guide = page("guides/game-loops.md")
    execute(engine, next(part for part in guide.text.split("`") if part.startswith("CREATE TABLE")))
    shutil.copy(game_loop.__file__, tmp_path)
    port = free_port()
    server = run_program(guide, "tug.py", str(port), JOIN_KEY="k" * 32)
    await asyncio.to_thread(answers, server, port)
    peer = await Peer.open(f"ws://127.0.0.1:{port}/")
    await peer.ask("connect", token=Tokens({"2026-01": "k" * 32}).issue("ann", allow=["room:ABCD"]))
    await peer.subscribe_retrying("ABCD")
    await peer.ask("publish", channel="room:ABCD", data="start")
    await more_frames(peer, 1)
    assert "direction" in (await peer.ask("publish", channel="room:ABCD", data={"direction": 9}))["message"]
    async with asyncio.timeout(MAX_WAIT):
        while not results(peer):
            await peer.ask("publish", channel="room:ABCD", data={"direction": 1})
            await asyncio.sleep(0.05)
    await peer.cut()
    assert frames(peer)[0] == {"position": 0}
    assert results(peer) == column(engine, "SELECT side FROM winner") == ["right"]
