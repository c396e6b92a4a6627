"""The arena's game loop with another game, in one process."""

import asyncio
import json
import shutil
import signal
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from types import ModuleType, SimpleNamespace

import msgspec
import pytest
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import sessionmaker

from docs.examples.arena import game_loop
from docs.examples.arena.game_loop import GameLoop, Room, apply
from tests.support.counting_game import CREATE_TABLE, GAME, SECRET, STREAMS, Count, frames, results
from tests.support.hub import Peer, serving
from tests.support.outbox import column, execute
from tests.support.releases import ROOT, require_commit
from tests.support.waiting import MAX_WAIT, until
from tests.support.web import answers
from zzol_relay import Entry
from zzol_relay.embedded import free_port
from zzol_relay.hub import Rules, Tokens

pytestmark = pytest.mark.docs

FIRST_RELEASE_WITH_LOOP = "91bc9ff"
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
    """``await start(**game_fields)`` returns a running loop and its hub. ``await start.stop(loop)`` stops both."""
    monkeypatch.setattr(game_loop, "LEASE_MS", 60_000)
    execute(engine, CREATE_TABLE)
    stacks = {}
    async with AsyncExitStack() as everything:

        async def start(rules=None, module=game_loop, **fields):
            stack = await everything.enter_async_context(AsyncExitStack())
            relay = await stack.enter_async_context(make_relay(engine, STREAMS, start=False))
            loop = module.GameLoop(relay, sessionmaker(engine), replace(GAME, **fields), frames="room", inputs="inputs")
            stacks[loop] = stack
            await stack.enter_async_context(loop.running())
            return loop, await stack.enter_async_context(serving(relay, render=loop.render, rules=rules))

        start.stop = lambda loop: stacks[loop].aclose()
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


async def test_inputs_are_validated_bounded_and_sent_as_one_entry(start, caplog):
    peer = await play(*await start())
    loop, served = await start()
    batches = []
    async with served.relay.subscribe("inputs", lambda stream, entries: batches.extend(entries)):
        assert not loop.submit("A", "ann", 7)
        assert not loop.submit("A", "ann", "\ud800")
        assert not loop.submit("A", "ann", "x" * game_loop.MAX_INPUT_BYTES)
        words = [str(number) for number in range(200)]
        for word in words:
            assert loop.submit("A", "ann", word)
        loop.submit("A", "bob", "hi")
        loop.submit("no valid key" * 100, "bob", "hi")
        await until(lambda: frames(peer)[-1]["words"] and batches)
    assert frames(peer)[-1]["words"] == [*words[-game_loop.MAX_INPUTS_PER_TICK :], "hi"]
    assert len(batches) == 1
    assert caplog.text.count("dropped the oldest inputs") == 1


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


async def test_a_loop_takes_its_id_when_it_starts(engine, relay_tables, make_relay):
    """Processes that are forked after the loop was created must not own rooms under one ID."""
    async with make_relay(engine, STREAMS, start=False) as relay:
        loop = game_loop.GameLoop(relay, sessionmaker(engine), GAME, frames="room", inputs="inputs")
        inherited = loop.id
        async with loop.running():
            assert loop.id != inherited


async def test_new_rooms_spread_over_the_loops(start, monkeypatch):
    # After a stall that is longer than the jitter, all claims are due at once, and one loop wins them.
    monkeypatch.setattr(game_loop, "CLAIM_JITTER_SECONDS", 2)
    first, _ = await start()
    second, _ = await start()
    await asyncio.gather(*(first.open(str(number), Count()) for number in range(24)))
    await until(lambda: all(room.owner for room in first.rooms.values()))
    assert {room.owner for room in first.rooms.values()} == {first.id, second.id}


@pytest.mark.parametrize("words", [[], ["raise"]], ids=["abandoned", "failing"])
async def test_an_idle_room_is_closed_without_a_result(start, engine, words):
    loop, served = await start(idle_timeout=0.2)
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


async def test_the_owner_takes_a_whole_burst_from_its_own_players_without_redis(start):
    loop, served = await start()
    peer = await play(loop, served)
    words = [str(number) for number in range(100)]
    batches = []
    async with served.relay.subscribe("inputs", lambda stream, entries: batches.extend(entries)):
        for word in words:
            loop.submit("A", "ann", word)
        await until(lambda: frames(peer)[-1]["words"])
    assert frames(peer)[-1]["words"] == words
    assert batches == []


async def test_bursts_that_exceed_one_entry_all_reach_the_owner(start):
    received = []
    peer = await play(*await start(step=lambda count, inputs: received.extend(map(len, inputs.values()))))
    other, _ = await start()
    for user in "abcdefghijkl" * 100:
        assert other.submit("A", user, "x" * 250)
    await until(lambda: len(received) == 12)
    await more_frames(peer)
    assert received == [100] * 12


async def test_an_unknown_kind_of_input_costs_no_other_input(start, caplog):
    peer = await play(*await start())
    newer, _ = await start(input=str | int)
    for user, data in [("ann", "a"), ("ann", 7), ("ann", "b"), ("bob", "c")]:
        assert newer.submit("A", user, data)
    await until(lambda: frames(peer)[-1]["words"] == ["a", "b", "c"])
    assert "dropped an input for room A" in caplog.text


@dataclass
class Seat:
    name: str = "ann"


@dataclass
class SeatWithStake(Seat):
    stake: int = 50


@dataclass
class Table(Count):
    seats: list[Seat] = field(default_factory=list)


@dataclass
class NewerTable(Count):
    seats: list[SeatWithStake | None] = field(default_factory=list)


@pytest.mark.parametrize("seat", [SeatWithStake(stake=70), None], ids=["new field", "new value"])
async def test_older_code_leaves_a_room_to_code_that_understands_its_state(start, seat):
    older, served = await start(state=Table)
    await older.rooms.publish("room:B", "loop.opened", ["a" * 32, "", 0, 0, NewerTable(seats=[seat])])
    await more_frames(await play(older, served))
    assert not older.rooms["B"].owner
    newer, _ = await start(state=NewerTable)
    await until(lambda: newer.rooms["B"].tick and not older._claims)
    assert msgspec.json.decode(newer.rooms["B"].data, type=NewerTable).seats == [seat]


async def test_after_a_rollback_older_code_claims_the_room_and_says_so(start, monkeypatch, caplog):
    monkeypatch.setattr(game_loop, "LEASE_MS", 300)
    older, _ = await start()
    await older.open("A", Table())
    await until(lambda: older.rooms["A"].tick)
    assert "claiming room A as a last resort" in caplog.text
    assert SECRET not in caplog.text


async def test_a_second_loop_on_the_same_streams_is_refused(start, engine):
    loop, served = await start()
    second = GameLoop(served.relay, sessionmaker(engine), GAME, frames="room", inputs="inputs")
    with pytest.raises(ValueError, match="its own streams"):
        async with second.running():
            pass
    await play(loop, served)


async def do_nothing(*arguments):
    pass


async def test_asynchronous_callbacks_and_sessions_are_refused(make_relay, engine):
    relay = make_relay(engine, STREAMS, start=False)
    for name in ("save", "step", "view"):
        with pytest.raises(TypeError, match="not async def"):
            GameLoop(relay, sessionmaker(engine), replace(GAME, **{name: do_nothing}), frames="room", inputs="inputs")
    with pytest.raises(TypeError, match="synchronous engine"):
        GameLoop(relay, async_sessionmaker(), GAME, frames="room", inputs="inputs")


async def test_a_save_that_returns_a_coroutine_announces_no_result(start, engine, caplog):
    loop, _ = await start(step=lambda count, inputs: 0, save=lambda *arguments: do_nothing())
    await loop.open("A", Count())
    await until(lambda: "save returned a coroutine" in caplog.text or not loop.rooms)
    assert column(engine, "SELECT event_type FROM zzol_outbox_event") == []


@pytest.mark.skipif(not hasattr(asyncio, "eager_task_factory"), reason="eager tasks need Python 3.12")
async def test_an_eager_save_that_fails_at_once_frees_its_slot(start, monkeypatch):
    async def fail(*arguments):
        raise RuntimeError("can't start new thread")

    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    loop, _ = await start(step=lambda count, inputs: SECRET)
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "to_thread", fail)
        await loop.open("A", Count())
        await until(lambda: any(own.has_tried_saving for own in loop._own.values()) and not loop._saves)


async def test_failing_saves_are_logged_once_with_their_cause(start, engine, caplog):
    execute(engine, "DROP TABLE result")
    loop, _ = await start(step=lambda count, inputs: SECRET)
    await asyncio.gather(*(loop.open(key, Count()) for key in "ABC"))
    await until(lambda: sum(own.has_tried_saving for own in loop._own.values()) == 3 and not loop._saves)
    (message,) = [each for each in caplog.messages if "saving the result" in each]
    assert "result' doesn't exist" in message
    assert len(message.splitlines()) == 2
    assert SECRET not in message


async def test_an_oversized_state_is_logged_with_the_limit(start, caplog):
    loop, served = await start()
    await play(loop, served)
    loop.submit("A", "ann", "grow")
    await until(lambda: "a step of room A failed" in caplog.text)
    assert "over the limit of 262144" in caplog.text
    assert "raise max_payload_bytes" in caplog.text


@pytest.mark.parametrize(("leases", "saved"), [(0.6, ["won"]), (1.1, [])])
async def test_a_failing_step_closes_its_room_only_if_it_outlasts_the_lease(start, monkeypatch, leases, saved):
    durations = []
    outcomes = []
    clock = SimpleNamespace(time=time.time, monotonic=lambda: time.monotonic() + sum(durations))
    monkeypatch.setattr(game_loop, "time", clock)

    def step(count, inputs):
        if len(durations) > game_loop.MAX_SLOW_ATTEMPTS:
            return "won"
        durations.append(leases * game_loop.LEASE_MS / 1000)
        raise TimeoutError

    loop, _ = await start(step=step, save=lambda session, key, result: outcomes.append(result), idle_timeout=3600)
    await loop.open("A", Count())
    await until(lambda: not loop.rooms)
    assert outcomes == saved


@pytest.mark.release
async def test_a_room_is_closed_only_if_its_step_keeps_outlasting_the_lease(start, monkeypatch, caplog):
    monkeypatch.setattr(game_loop, "LEASE_MS", 500)

    def step(count, inputs):
        if count.words or inputs:
            time.sleep(0.55)

    loop, served = await start(step=step)
    healthy = await play(loop, served)
    loop.submit("A", "ann", "stall once")
    await until(lambda: loop.rooms["A"].token > 1)
    slow = await served.peer("B")
    await loop.open("B", Count(words=["always stall"]))
    await slow.has({"closed": True})
    await more_frames(healthy)
    assert "closing room B" in caplog.text
    assert "took over room A" in caplog.text
    assert not loop._slow_attempts


@pytest.mark.release
async def test_rooms_advance_and_close_when_their_steps_together_outlast_the_lease(start, monkeypatch, caplog):
    monkeypatch.setattr(game_loop, "LEASE_MS", 1000)
    monkeypatch.setattr(game_loop, "CLAIM_JITTER_SECONDS", 0)
    loop, _ = await start(step=lambda count, inputs: time.sleep(0.06))
    await asyncio.gather(*(loop.open(str(number), Count()) for number in range(20)))
    await until(lambda: all(room.tick >= 3 for room in loop.rooms.values()))
    assert len(loop.rooms) == 20
    assert "overloaded" in caplog.text
    monkeypatch.setattr(loop, "_game", replace(loop._game, idle_timeout=2))
    await until(lambda: not loop.rooms)


@pytest.mark.release
async def test_a_result_is_saved_while_the_other_rooms_steps_together_outlast_the_lease(start, monkeypatch):
    monkeypatch.setattr(game_loop, "LEASE_MS", 500)
    monkeypatch.setattr(game_loop, "CLAIM_JITTER_SECONDS", 0)
    loop, served = await start(step=lambda count, inputs: 7 if count.words else time.sleep(0.06))
    peer = await served.peer("A")
    await asyncio.gather(*(loop.open(str(number), Count()) for number in range(14)))
    await loop.open("A", Count(words=["end"]))
    await peer.has({"result": 7})


async def test_an_owner_that_cannot_tick_forwards_inputs_instead_of_collecting_them(start, monkeypatch):
    loop, served = await start()
    await play(loop, served)
    monkeypatch.setattr(type(loop.rooms), "available", False)
    keys = set()
    async with served.relay.subscribe("inputs", lambda stream, entries: keys.update(each.key for each in entries)):
        for key in "ABC":
            loop.submit(key, "ann", "hi")
            await until(lambda key=key: key == "A" or key in keys)
    assert "A" in keys


async def test_recovery_at_another_process_renders_only_the_current_frame(start):
    viewed = []
    loop, served = await start(ticks_per_second=100)
    peer = await play(loop, served)
    await peer.cut()
    other, other_served = await start(view=lambda count: viewed.append(count.tick) or count.tick)
    first = other.rooms["A"].tick
    await until(lambda: other.rooms["A"].tick > first + 30)
    # A failing step holds the room at its last frame. The other room shows that the loop has ticked since.
    loop._game = replace(GAME, step=lambda count, inputs: None if count.words else 1 / 0)
    await other.open("B", Count(words=["healthy"]))
    await until(lambda: other.rooms["B"].tick > 15)
    returned = await other_served.peer("A", like=peer)
    assert frames(returned) == viewed == [other.rooms["A"].tick]


def test_an_emoji_does_not_inflate_a_remembered_state():
    state = {"name": 'Zoë \\😀"', "board": "x" * 10_000}
    data = msgspec.json.encode(["match", "a", 2, 11, state])
    room, _ = apply(OWNED, Entry("4000-0", [b"type", b"loop.frame", b"data", data]))
    assert msgspec.json.decode(room.data) == state
    assert sys.getsizeof(room.data) < 1.1 * len(data)


def test_text_in_other_alphabets_is_remembered_without_escapes():
    data = msgspec.json.encode(["match", "a", 2, 11, "Zoë Иван 철수"])
    room, _ = apply(OWNED, Entry("4000-0", [b"type", b"loop.frame", b"data", data]))
    assert room.data == '"Zoë Иван 철수"'


@pytest.fixture
def released_module(monkeypatch):
    require_commit(FIRST_RELEASE_WITH_LOOP)
    path = f"{FIRST_RELEASE_WITH_LOOP}:docs/examples/arena/game_loop.py"
    module = ModuleType("released_game_loop")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(subprocess.check_output(["git", "show", path], cwd=ROOT), vars(module))
    module.LEASE_MS = 60_000
    return module


@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
async def test_a_match_moves_between_the_released_module_and_this_one(start, released_module, engine, direction):
    before, after = (released_module, game_loop) if direction == "upgrade" else (game_loop, released_module)
    first, served = await start(module=before)
    await play(first, served)
    second, served = await start(module=after)
    peer = await served.peer("A")
    await more_frames(peer, 1)
    first.submit("A", "ann", "😀")
    second.submit("A", "bob", "é")
    await until(lambda: len(frames(peer)[-1]["words"]) == 2)
    await start.stop(first)
    await until(lambda: second.rooms["A"].owner == second.id)
    await more_frames(peer)
    await start.stop(second)

    # With no process left, the match continues from the other module's snapshot.
    third, served = await start(module=before)
    peer = await served.peer("A")
    await more_frames(peer)
    assert sorted(frames(peer)[-1]["words"]) == ["é", "😀"]
    third.submit("A", "ann", "end")
    await until(lambda: results(peer))
    assert results(peer) == column(engine, "SELECT pid FROM result")


@pytest.mark.parametrize("program", ["tug.py", pytest.param("web.py", marks=pytest.mark.release)])
async def test_the_program_of_the_guide_plays_a_match(page, run_program, engine, relay_tables, tmp_path, program):
    guide = page("examples/arena/README.md")
    execute(engine, next(part for part in guide.text.split("`") if part.startswith("CREATE TABLE")))
    shutil.copy(game_loop.__file__, tmp_path)
    port = free_port()
    ports = [port] if program == "tug.py" else [free_port(), port]
    server = run_program(guide, program, *map(str, ports), JOIN_KEY="k" * 32)
    await asyncio.to_thread(answers, server, ports[0])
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
    server.kill(signal.SIGTERM)
    assert await peer.closed() == 3001
    assert await asyncio.to_thread(server.wait) in (0, -signal.SIGTERM)
    assert peer.pings
    assert frames(peer)[0] == {"position": 0}
    assert results(peer) == column(engine, "SELECT side FROM winner") == ["right"]
