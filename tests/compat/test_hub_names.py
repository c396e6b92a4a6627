"""The old classes and arguments of the hub that need no server."""

import dataclasses
import inspect
import pickle
import time
from unittest import mock

import jwt
import pytest

import zzol_relay.hub as names
from tests.compat.collector import Collector
from zzol_relay import ConfigurationError, Event, Stream
from zzol_relay.hub import Frames, Grant, Hub, Limits, Snapshot, TokenExpiredError, Tokens
from zzol_relay.hub.auth.tokens import ClientAuthenticator

pytestmark = [
    pytest.mark.upgrades,
    pytest.mark.filterwarnings("ignore:.* is deprecated. :DeprecationWarning"),
    pytest.mark.newest,
]

SECRET = b"k" * 64
TOKENS = Tokens({"k": SECRET, "other": b"o" * 64})


@pytest.mark.parametrize(
    ("use", "advice"),
    [
        (lambda: TOKENS.issue("ann", "A"), "allow="),
        (lambda: TOKENS.issue(subject="ann", room="A"), "allow="),
        (lambda: Grant("ann", "A", 1.0), "allow="),
        (lambda: Limits(ring_entries=1), "replay_entries"),
        (lambda: Limits().subject_connections, "user_connections"),
        (lambda: Snapshot(), r"Snapshot\(data\)"),
        (lambda: Snapshot.committed([]), "relay.snapshot"),
        (lambda: names.CLOSE_LOST, "CloseCode"),
        (lambda: names.RoomHub, "Use Hub"),
        (lambda: Hub(), "relay.hub"),
    ],
)
def test_an_old_spelling_names_the_new_one_at_the_line_of_its_user(use, advice):
    with pytest.warns(DeprecationWarning, match=advice) as warned:
        use()
    assert warned[0].filename == __file__


def test_an_old_token_names_the_configured_issuer():
    tokens = Tokens({"k": SECRET}, issuer="login")
    token = tokens.issue("ann", "A")
    assert tokens.check(token).room == TOKENS.check(token).room == "A"


def test_an_old_token_has_the_old_claims_and_follows_the_clock():
    now = [1000.0]
    tokens = Tokens({"k": SECRET}, leeway=0, clock=lambda: now[0])
    token = tokens.issue("ann", "A", lifetime=60)
    assert jwt.decode(token, options={"verify_signature": False}) == {"sub": "ann", "room": "A", "exp": 1060}
    grant = tokens.check(token)
    assert (grant.subject, grant.room, grant.expires) == ("ann", "A", 1060)
    assert grant == Grant("ann", "A", 1060.0) != Grant(subject="ann", room="B", expires=1060.0)
    now[0] = 1061.0
    with pytest.raises(TokenExpiredError):
        tokens.check(token)


@pytest.mark.parametrize(
    ("changes", "kid", "algorithm", "streams", "allowed"),
    [
        ({}, "k", "HS256", ("room",), True),
        ({}, "k", "HS256", ("room", "chat"), False),
        ({}, None, "HS256", ("room",), False),
        ({}, "other", "HS256", ("room",), False),
        ({}, "k", "HS512", ("room",), False),
        ({"exp": None}, "k", "HS256", ("room",), False),
        ({"sub": None}, "k", "HS256", ("room",), False),
        ({"room": ["A"]}, "k", "HS256", ("room",), False),
        ({"aud": "billing"}, "k", "HS256", ("room",), False),
        ({"allow": []}, "k", "HS256", ("room",), False),
        ({"room": None, "allow": [":A"]}, "k", "HS256", ("room",), False),
    ],
)
def test_the_claim_room_counts_only_where_it_did(changes, kid, algorithm, streams, allowed):
    claims = {"sub": "ann", "room": "A", "exp": time.time() + 60} | changes
    claims = {name: value for name, value in claims.items() if value is not None}
    token = jwt.encode(claims, SECRET, algorithm, headers=kid and {"kid": kid})
    grant = ClientAuthenticator(TOKENS, False, streams).connection(token)
    assert [grant.allows(channel) for channel in ("room:A", "room:B", "chat:A")] == [allowed, False, False]


def test_old_limits_are_todays():
    limits = Limits(ring_entries=1, ring_bytes=2, rings_bytes=3, ring_linger=4, attach_timeout=5, idle_timeout=6)
    limits = dataclasses.replace(limits, subject_connections=7, stall_timeout=8)
    assert (limits.replay_entries, limits.replay_bytes, limits.replay_total_bytes, limits.replay_linger) == (1, 2, 3, 4)
    assert (limits.command_timeout, limits.idle_timeout, limits.user_connections, limits.stall_timeout) == (5, 6, 7, 8)
    assert (Limits().idle_timeout, Limits().stall_timeout) == (0, 20)
    for name in ("idle_timeout", "stall_timeout", "ring_bytes"):
        with pytest.raises(ConfigurationError):
            Limits(**{name: -1})
    with pytest.raises(TypeError, match="ring_size"):
        Limits(ring_size=1)


@pytest.mark.parametrize("name", ["Rooms", "Hub"])
def test_rooms_without_a_stream(name):
    dropped, good, slow = [], Collector(), Collector()
    rooms = getattr(names, name)(10, lambda *why: dropped.append(why))
    for room, connection in (("A", good), ("A", slow), ("B", slow)):
        rooms.join(room, connection)
    assert (len(rooms), rooms.members("A"), rooms.rooms(slow)) == (2, (good, slow), {"A", "B"})
    slow.buffered = 11
    assert rooms.publish("A", [b"1", b"2"]) == 1
    assert rooms.send(good, Frames([b"3"]))
    assert (good.got, slow.closed, dropped, rooms.size("B")) == ([1, 2, 3], 4100, [(slow, "slow")], 0)
    rooms.leave("A", good)
    assert rooms.connections() == ()


def test_the_handler_of_today_is_still_a_coroutine_function(sqlite_engine, make_relay):
    hub = make_relay(sqlite_engine, start=False).hub("room", tokens=None)
    assert inspect.iscoroutinefunction(hub.websocket_handler)
    assert list(inspect.signature(hub.websocket_handler).parameters) == ["websocket"]


@pytest.mark.filterwarnings("error::DeprecationWarning")
def test_a_mock_of_an_object_uses_no_old_name(sqlite_engine, make_relay):
    relay = make_relay(sqlite_engine, [Stream(name="room"), Stream(name="chat")], start=False)
    hub = relay.hub("room", "chat", tokens=None, anonymous=True)
    assert [hasattr(mock.Mock(spec=each), "publish") for each in (relay, relay.settings, hub)] == [True, False, False]
    event = Event("room:A", "t")
    assert {name: getattr(event, name) for name in dir(event) if name[0] != "_"}["key"] == "A"


def test_old_limits_can_be_sent_to_another_process():
    limits = Limits(idle_timeout=3, ring_entries=7)
    sent = pickle.loads(pickle.dumps(limits))
    assert (sent, sent.idle_timeout, sent.replay_entries) == (limits, 3, 7)


def test_an_empty_id_is_an_error_unless_the_snapshot_has_the_old_form():
    for make in (lambda: Snapshot({}, ""), lambda: Snapshot(data={"a": 1}, id="")):
        with pytest.raises(ValueError, match="must be the id of an entry"):
            make()
    assert Snapshot([b"a"], "").id is Snapshot(messages=[b"a"], id="").id is Snapshot(id="").id is None
