"""All processes that read the same entries hold the same rooms, and every room comes to an end.

The tests play random evenings. They are seeded, so a failure comes again.
"""

import random
import uuid
from typing import Any

import msgspec
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from game_server.rules.deadlines import next_deadline
from game_server.rules.effects import Effect, Finished, Refused
from game_server.rules.reducer import EVENT_TYPES, apply_entry
from game_server.rules.state import TRANSITIONS, Status
from game_server.rules.view import public_view
from tests.support.rooms import ROOM_ID, Entry, Play, created, from_snapshot, started

pytestmark = pytest.mark.integration

FAST: dict[str, Any] = {"games": {"cards": {"round": 2_000}, "racing": {"limit": 5_000}}}


def evening(chance: random.Random, steps: int) -> Play:
    """A room in which players do random things, some of them too late or twice."""
    play = Play()
    play.append("room.created", created(**FAST))
    people = [f"p{number}" for number in range(chance.randint(2, 11))]
    for player in people[1:]:
        play.act("player.joined", player, name=f"N{player}")
        play.act("player.ready", player, ready=True)
    play.act("room.settings_changed", "p0", weight=chance.randint(10, 90), rounds=chance.randint(1, 3))
    for _ in range(steps):
        if play.state.status is Status.DONE:
            break
        someone, other = chance.choice(people), chance.choice(people)
        phase = play.state.phase - (chance.random() < 0.1)
        after = chance.choice((0, 1, 40, 300))
        if chance.random() < 0.02:
            play.outage(chance.choice((2_500, 20_000)))
        what = chance.random()
        if what < 0.15:
            # In the lobby only the end of the hour is due. Seldom wait for it.
            if play.due().type != "room.expired" or chance.random() < 0.02:
                play.wait()
        elif what < 0.5:
            play.move(someone, "tap", count=chance.randint(1, 60), phase=phase, after=after)
        elif what < 0.65:
            play.move(someone, "pick", card=chance.randint(0, 8), phase=phase, after=after)
        elif what < 0.75:
            play.act(chance.choice(("room.started", "room.went_on")), play.state.host, phase=phase, after=after)
        elif what < 0.8:
            play.act("player.disconnected", someone, after=after)
        elif what < 0.86:
            play.act("player.connected", someone, after=after, source=f"c-{someone}")
        elif what < 0.9:
            someone = chance.choice(play.state.players).id
            play.act("player.ready", someone, ready=chance.random() < 0.9, after=after)
        elif what < 0.92:
            play.act(chance.choice(("player.kicked", "room.host_given")), play.state.host, target=other, after=after)
        elif what < 0.93:
            play.act("player.left", someone, after=after)
        elif what < 0.96:
            play.act("player.joined", f"late{play.number}", name=f"L{play.number % 7}", after=after)
        else:
            due = play.due()
            play.append(due.type, due.data, after=0)
    return play


def noise(chance: random.Random, before: list[Entry], entry_id: str, *, may_repeat: bool) -> Entry:
    """An entry that must change nothing: a repeated one, one of another room, or an invalid one."""
    old = chance.choice(before)
    match chance.randint(0 if may_repeat else 2, 4):
        case 0 | 1:
            return Entry(entry_id, old.event_id, old.type, old.data)
        case 2:
            return old
        case 3:
            types = ("phase.elapsed", "grace.elapsed", "room.expired", "minigame.recorded", "room.exploded")
            data = {"room": str(uuid.UUID(int=7)), "phase": 1, "game": 1, "player": "p1", "absence": 1}
            return Entry(entry_id, "stray", chance.choice(types), msgspec.json.encode(data))
    return Entry(entry_id, "broken", chance.choice(sorted(EVENT_TYPES)), b'{"player":')


def with_noise(log: list[Entry], chance: random.Random) -> list[Entry]:
    """The log with noise between its entries. Their ids leave space for it."""
    noisy: list[Entry] = []
    room = None
    for index, entry in enumerate(log):
        noisy.append(entry)
        milliseconds, _, number = entry.id.partition("-")
        room, _ = apply_entry(room, entry)
        # Even a repeated input shows that there is no outage, so it is only noise if the room knows that already.
        is_heard = room is None or room.heard in (None, int(milliseconds))
        for more in range(1, 10):
            if chance.random() < 0.6:
                break
            noisy.append(noise(chance, log[: index + 1], f"{milliseconds}-{int(number) + more}", may_repeat=is_heard))
    return noisy


def replay(entries: list[Entry], chance: random.Random | None = None) -> tuple[bytes | None, list[Effect]]:
    """The room without the id of its last entry, and all effects except refusals.

    With ``chance``, other processes take over at random moments, from a snapshot.
    """
    room = None
    effects: list[Effect] = []
    for entry in entries:
        room, more = apply_entry(room, entry)
        effects += [effect for effect in more if not isinstance(effect, Refused)]
        if chance is not None and room is not None and chance.random() < 0.1:
            room = from_snapshot(room)
    return None if room is None else msgspec.json.encode(replace(room, last=(0, 0))), effects


def number_of_examples(number: int) -> Any:
    """Run a property test with so many examples."""
    return lambda test: seed(5)(settings(max_examples=number, database=None, deadline=None)(test))


@pytest.mark.release
@number_of_examples(80)
@given(st.randoms(use_true_random=False), st.integers(0, 200))
def test_noise_and_snapshots_make_no_difference(chance, steps):
    log = evening(random.Random(chance.getrandbits(64)), steps).log
    clean = replay(log)
    noisy = with_noise(log, chance)
    assert replay(noisy) == clean
    assert replay(noisy, chance) == clean
    assert replay(log, chance) == clean


def test_random_evenings_reach_all_states():
    """Otherwise the test above would prove little."""
    reached = set()
    removed = picked = tapped = entries = noisy = 0
    for number in range(60):
        chance = random.Random(number)
        play = evening(chance, 200)
        entries += len(play.log)
        noisy += len(with_noise(play.log, chance))
        reached |= {Status(state) for state in play.passed}
        picked += any(entry.type == "game.pick" for entry in play.log)
        tapped += any(result.game == "racing" for result in play.state.results)
        removed += any(player.left for player in play.state.players)
    assert reached == set(Status)
    assert noisy > 1.5 * entries
    assert min(removed, picked, tapped) > 5


@number_of_examples(60)
@given(st.integers(0, 1 << 32), st.integers(0, 150))
def test_invariants_hold_after_every_entry(number, steps):
    play = evening(random.Random(number), steps)
    room = None
    for entry in play.log:
        before, (room, effects) = room, apply_entry(room, entry)
        assert room is not None
        if before is not None:
            assert room.status is before.status or room.status in TRANSITIONS[before.status]
            assert room.phase >= before.phase
            assert (room.status is before.status) or room.phase > before.phase
            assert room.results[: len(before.results)] == before.results
            assert len(room.results) <= room.settings.rounds
            if any(isinstance(effect, Refused) for effect in effects) and room.resumes == before.resumes:
                assert public_view(room) == public_view(before, at=room.last[0]) or room.ended == "expired"
        assert len(room.players) <= 9
        assert len({player.id for player in room.players}) == len(room.players)
        assert len({player.name.casefold() for player in room.players}) == len(room.players)
        here = [player.id for player in room.players if not player.left]
        assert room.host in here or (room.status is Status.DONE and not here)
        assert not room.probabilities or (sum(room.probabilities) == 10_000 and min(room.probabilities) >= 0)
        assert (next_deadline(room).type == "room.closed") == (room.status is Status.DONE)
        assert (room.ended is None) == (room.status is not Status.DONE)


@number_of_examples(60)
@given(st.integers(0, 1 << 32), st.integers(0, 120))
def test_every_room_ends_even_if_nobody_does_anything_any_more(number, steps):
    """At any point of an evening. Each result is published once."""
    play = evening(random.Random(number), steps)
    waited = 0
    while play.state.status is not Status.DONE:
        before = play.state
        play.wait()
        assert public_view(play.state, at=0) != public_view(before, at=0), "it must change something"
        waited += 1
        assert waited < 60
    types = [effect.type for effect in play.effects if isinstance(effect, Finished)]
    expected = ["minigame.finished"] * len(play.state.results)
    if play.state.ended == "played":
        assert len(play.state.results) == play.state.settings.rounds
        expected.append("roulette.finished")
    assert types == expected


FIELDS = ["player", "source", "number", "phase", "move", "room", "target", "games", "ready", "op", "card"]
VALUES = st.none() | st.booleans() | st.integers(-3, 12) | st.floats(allow_nan=False)
ANYTHING = st.recursive(
    VALUES | st.sampled_from(["p0", "p1", ROOM_ID]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(FIELDS), inner, max_size=8),
    max_leaves=12,
)


@number_of_examples(100)
@given(st.sampled_from(sorted(EVENT_TYPES)), ANYTHING)
def test_no_entry_makes_apply_entry_raise(type_, data):
    for game in ("cards", "racing"):
        play = started(game)
        play.wait()
        play.append(type_, data)
        assert len(play.state.players) >= 2
