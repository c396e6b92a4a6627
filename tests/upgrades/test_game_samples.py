"""Samples of the example game's snapshots and events. Never edit one: users' servers contain such data."""

import msgspec
import pytest

from game_server.rules.restoring import restore
from game_server.rules.state import Room, Status
from tests.support.rooms import Play

pytestmark = pytest.mark.upgrades

PAUSED_RACE = """
    {"id":"c7d6f997-644d-524c-b3f4-cedb04cd376e", "code":"ABCD",
    "secret":"MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=", "rules":{"grace":250, "away":300000, "host_away":30000,
    "lifetime":3600000, "score_board":8000, "roulette":12000, "max_players":9, "arrivals":200, "games":{}},
    "edition":2, "created":1800000000000, "last":[1800000026006,90], "status":"PLAYING", "phase":2,
    "began":1800000027006, "ends":1800000087006, "heard":1800000026006, "resumes":1800000029006, "host":"p0",
    "players":[{"id":"p0", "name":"Np0", "ready":false, "connection":"c-p0", "away_since":null, "absences":0,
    "left":false, "seen":{"c-p0":5}},{"id":"p1", "name":"Np1", "ready":true, "connection":"c-p1", "away_since":null,
    "absences":0, "left":false, "seen":{"c-p1":3}}], "settings":{"weight":70, "rounds":1, "games":["racing"]},
    "barred":[], "removed":{}, "probabilities":[5000,5000], "playing":"racing",
    "game":{"settings":{"countdown":4000, "length":3000, "limit":60000}, "stage":1, "start":1800000027006,
    "ends":1800000087006, "racers":{"p0":[0,0,[],100000000], "p1":[0,0,[],100000000]}, "stopped":[]}, "results":[],
    "recorded":[], "payer":null, "ended":null}
"""
CREATED = b"""
    {"room":"c7d6f997-644d-524c-b3f4-cedb04cd376e", "at":1800000000000, "code":"ABCD",
    "secret":"MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=", "player":"p0", "name":"Np0", "source":"c-p0",
    "rules":{"grace":250, "away":300000, "host_away":30000, "lifetime":3600000, "score_board":8000, "roulette":12000,
    "max_players":9, "arrivals":200, "games":{}}, "edition":2}
"""
HEARTBEAT = b'{"room":"c7d6f997-644d-524c-b3f4-cedb04cd376e"}'
HOST_ELAPSED = b'{"room":"c7d6f997-644d-524c-b3f4-cedb04cd376e","heir":"p1","absences":0}'


def test_a_race_that_an_outage_has_paused_is_played_to_its_end():
    room = restore(msgspec.json.decode(PAUSED_RACE, type=Room))
    assert (room.edition, room.resumes) == (2, 1_800_000_029_006)
    play = Play(room=room, now=room.last[0], number=room.last[1])
    play.wait_for(Status.SCORE_BOARD)
    (result,) = play.state.results
    assert [(each.name, each.score) for each in result.standings] == [("Np0", -1), ("Np1", -1)]


def test_a_heartbeat_after_an_outage_pauses_the_race():
    room = restore(msgspec.json.decode(PAUSED_RACE, type=Room))
    play = Play(room=room, now=room.last[0], number=room.last[1])
    play.append("room.heartbeat", HEARTBEAT, after=1_000)
    assert (play.state.heard, play.state.resumes) == (1_800_000_027_006, room.resumes)
    play.outage(10_000)
    play.append("room.heartbeat", HEARTBEAT, after=0)
    assert (play.state.heard, play.state.resumes) == (1_800_000_037_006, 1_800_000_040_006)


def test_a_created_room_passes_the_role_of_an_absent_host_on():
    play = Play()
    play.append("room.created", CREATED)
    assert (play.state.edition, play.state.host) == (2, "p0")
    play.act("player.joined", "p1", name="Np1")
    play.act("player.disconnected", "p0")
    play.append("host.elapsed", HOST_ELAPSED, after=30_000)
    assert play.state.host == "p1"


def test_a_snapshot_says_that_its_room_is_lost():
    saved = PAUSED_RACE.replace('"ended":null', '"ended":"expired", "lost":true')
    assert restore(msgspec.json.decode(saved, type=Room)).lost


def test_a_confirmation_with_another_payer_closes_the_room():
    room = restore(msgspec.json.decode(PAUSED_RACE, type=Room))
    play = Play(room=room, now=room.last[0], number=room.last[1])
    play.wait_for(Status.DONE)
    play.append("roulette.recorded", b'{"room":"c7d6f997-644d-524c-b3f4-cedb04cd376e","game":0,"payer":"p7"}')
    assert play.state.lost


def test_a_room_is_checked_once_for_each_loss():
    saved = PAUSED_RACE.replace('"edition":2', '"edition":3, "checked":1800000020000')
    room = restore(msgspec.json.decode(saved, type=Room))
    play = Play(room=room, now=room.last[0], number=room.last[1])
    assert not play.append(
        "room.checked", b'{"room":"c7d6f997-644d-524c-b3f4-cedb04cd376e","rewound_at":1800000020000}'
    )
    assert play.append("room.checked", b'{"room":"c7d6f997-644d-524c-b3f4-cedb04cd376e","rewound_at":1800000026000}')
    assert play.state.checked == 1_800_000_026_000
