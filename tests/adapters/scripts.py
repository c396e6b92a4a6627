"""Seeded scripts of calls. For other clients, a seed gives the same script with their ids.

A script has rounds, and clients get all messages of a round before the next begins.
"""

import datetime
import decimal
import itertools
import random
import uuid
from typing import NamedTuple

import msgpack

from tests.adapters.deployments import FLASK
from tests.adapters.programs.steps import NAMESPACES, Call, Name, call

_TURNS_PER_ROUND = 12
_UUID = uuid.UUID(int=7)
_EVENTS = ["moved", "message", "game over", "", "a:b/c,d", "차례 🎲", '"\\\n', "1-", "x" * 300, Name.LOBBY]
_ROOMS = ["lobby", Name.LOBBY, "방 1:*", "r" * 300, 7, "7", _UUID, str(_UUID)]
_GROUPS = ["lobby", "Lobby", "game-1_a.b", "7", "g" * 99]
_VALUES = [
    None, True, False, 0, -1, 2**53 + 1, 2**64 - 1, -(2**63), 1.0, -0.0, 1e300, 0.1, float("inf"), float("nan"),
    "", "text", '한글 🎲\0\u2028"\\', b"", b"\0\xff", [bytes([n]) for n in range(13)],
    [], {}, (), (None,), (1, "two", [3]), (b"first", {"second": b"2"}), {"z": 1, "a": (2, 3)}, {"base64": "AA=="},
]  # fmt: skip
_INT_KEYS = {10: "ten", 2: {3: None}}
_JSON_VALUES = [_INT_KEYS, 10**30, "\ud800", {"_placeholder": True, "num": 0}]
_FLASK_VALUES = [
    datetime.datetime(2030, 1, 2, 3, 4, 5, 678, datetime.UTC),
    datetime.datetime(2030, 1, 2),
    datetime.date(2030, 1, 2),
    decimal.Decimal("1.10"),
    _UUID,
]
# Only here is a bytearray comparable. Native Flask-SocketIO sends its repr() as text, and we send its bytes.
_MSGPACK_VALUES = [bytearray(b"array"), {b"key": 1}, msgpack.Timestamp(1, 2), [msgpack.ExtType(5, b"ext")]]
_MORE_VALUES = {
    "threading": _JSON_VALUES + _FLASK_VALUES,
    "gevent": _JSON_VALUES + _FLASK_VALUES,
    "asyncio": _JSON_VALUES,
    "msgpack": [*_MSGPACK_VALUES, _INT_KEYS],
    # channels_redis cannot receive a dict with int keys.
    "channels": _MSGPACK_VALUES,
}


class Turn(NamedTuple):
    client: object
    calls: list[Call]
    mode: str = "commit"
    namespace: str = "/"


def script_of(kind, seed, clients):
    script_class = ChannelsScript if kind == "channels" else SocketIOScript
    return script_class(kind, seed, clients)


class _Script:
    def __init__(self, kind, seed, clients):
        self._kind = kind
        self._random = random.Random(seed)
        self._clients = clients
        self.values = _VALUES + _MORE_VALUES[kind]
        self._next_values = itertools.cycle(self.values)

    def _turns(self, make_call, modes):
        turns = []
        for _ in range(_TURNS_PER_ROUND):
            client = self._random.choice(self._clients)
            namespace = self._random.choice(NAMESPACES)
            calls = [make_call(client, namespace) for _ in range(self._random.randint(1, 12))]
            turns.append(Turn(client, calls, self._random.choice(modes), namespace))
        return turns

    def _value(self):
        value = next(self._next_values)
        # Socket.IO finds no bytes in a nested tuple.
        if isinstance(value, tuple):
            return value
        return self._random.choice([value, [value], {"nested": value, "n": self._random.random()}, (value, 1)])

    def _chance(self, probability):
        return self._random.random() < probability


class SocketIOScript(_Script):
    def round(self):
        return self._turns(self._call, ["commit"] * 5 + ["rollback"])

    def _call(self, client, handler_namespace):
        emits = ["emit", "server_emit"] if self._kind in FLASK else ["emit", "emit"]
        (method,) = self._random.choices([*emits, "enter_room", "leave_room", "close_room"], [6, 6, 5, 2, 1])
        follows_handler = self._kind in FLASK and method != "server_emit"
        options = {"namespace": self._random.choice(NAMESPACES)} if self._chance(0.3) else {}
        namespace = options.get("namespace", handler_namespace if follows_handler else "/")
        sids = [each.ids[namespace] for each in self._clients]
        if method in emits:
            data = [self._value()] if self._chance(0.9) else []
            return call(method, self._random.choice(_EVENTS), *data, **options, **self._recipients(method, sids))
        room = self._random.choice(_ROOMS)
        if method == "close_room":
            return call(method, room, **options)
        if not follows_handler:
            return call(method, self._random.choice(sids), room, **options)
        if namespace != handler_namespace or self._chance(0.5):
            options["sid"] = self._random.choice(sids)
        return call(method, room, **options)

    def _recipients(self, method, sids):
        options = {}
        for name, probability in (("to", 0.55), ("room", 0.3)):
            if self._chance(probability):
                options[name] = self._rooms(sids)
        if self._chance(0.25):
            options["skip_sid"] = self._random.choice([self._random.choice(sids), self._random.sample(sids, 2), []])
        if self._kind in FLASK and self._chance(0.3):
            options["include_self"] = self._chance(0.3)
        if self._kind in FLASK and method == "emit" and self._chance(0.4):
            options["broadcast"] = self._chance(0.7)
        return options

    def _rooms(self, sids):
        one = self._random.choice(_ROOMS)
        several = self._random.sample(_ROOMS + sids, 3)
        many = [f"empty-{number}" for number in range(500)] + several
        return self._random.choice([one, one, one, self._random.choice(sids), several, tuple(several), many])


class ChannelsScript(_Script):
    """Joins and direct discards take effect at once, so they begin a round, when no message is on its way."""

    def round(self):
        return self._changes("group_add", 3, "commit") + self._turns(self._call, ["commit"] * 5 + ["rollback"])

    def direct_round(self):
        changes = self._changes("group_add", 3, "direct") + self._changes("group_discard", 2, "direct")
        return changes + self._turns(self._send, ["direct"])

    def _changes(self, method, count, mode):
        return [
            Turn(client, [call(method, group, client.id) for group in self._random.sample(_GROUPS, count)], mode)
            for client in self._clients
        ]

    def _call(self, client, namespace):
        if self._chance(0.2):
            return call("group_discard", self._random.choice(_GROUPS), client.id)
        return self._send(client, namespace)

    def _send(self, client, namespace):
        message = {"type": "show", "value": self._value()}
        if self._chance(0.3):
            return call("send", self._random.choice(self._clients).id, message)
        return call("group_send", self._random.choice(_GROUPS), message)
