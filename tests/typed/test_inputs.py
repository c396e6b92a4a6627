"""A hub with ``inputs`` refuses what does not fit, before the callback, the backend or ``Forward``."""

import secrets
from typing import Annotated

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from pydantic import AfterValidator, BaseModel, Field, field_validator

from tests.support.hub import TOKENS, serving
from tests.support.outbox import column
from tests.support.waiting import until
from tests.support.wire import Wire
from tests.typed.models import Cheer, Roll, Rolled
from zzol_relay import ConfigurationError
from zzol_relay.hub import Backend, Forward, Rules

MOVES = {"room": Roll | Cheer}


class Tap(BaseModel):
    x: float

    @field_validator("x")
    @classmethod
    def on_the_board(cls, x):
        if x > 9:
            raise ValueError("this is not on the board")
        return x


class Aliased(BaseModel):
    x: int = Field(alias="X")


@pytest.mark.parametrize("protobuf", [False, True])
async def test_the_callback_gets_the_model(relay, protobuf):
    got = []
    async with (
        serving(relay, publish=lambda member, data: got.append(data), inputs=MOVES) as served,
        Wire.open(served.url, TOKENS.issue("ann", allow=["room", "chat"]), protobuf) as wire,
    ):
        for channel in ("room:A", "chat:A"):
            await wire.ask("subscribe", channel=channel)
        for data in (b'{"move":"win"}', b'"roll"', b"null", None, b'{"move":"roll","dice":[]}'):
            error = (await wire.ask("publish", data, channel="room:A")).error
            assert (error.code, error.temporary) == (107, False)
        for data in (b'{"move":"roll","dice":2}', b'{"move":"cheer","new":1}'):
            await wire.ask("publish", data, channel="room:A")
        await wire.ask("publish", b'{"move":"win"}', channel="chat:A")
    assert got == [Roll(move="roll", dice=2), Cheer(move="cheer"), {"move": "win"}]


@pytest.mark.extended
@pytest.mark.parametrize("plain", [{}, {"tracing": True}], indirect=True)
@pytest.mark.parametrize("declared", [False, True])
async def test_forward_publishes_what_the_model_writes(plain, declared):
    plain.declare("room", **{"tap": Tap} if declared else {"rolled": Rolled})
    async with serving(plain, publish=Forward("tap"), inputs={} if declared else {"room": Tap}) as served:
        peer = await served.peer("A")
        for data, reason in [({}, "x: Field required"), ({"x": 10}, "not on the board"), ({"x": "NaN"}, "NaN")]:
            error = await peer.ask("publish", channel="room:A", data=data)
            assert error["code"] == 107
            assert reason in error["message"]
        assert await peer.ask("publish", channel="room:A", data={"x": "4", "junk": 1}) == {}
        await peer.has({"x": 4})


async def test_a_number_that_is_not_finite_does_not_reach_the_callback(plain):
    got = []
    async with serving(plain, publish=lambda member, data: got.append(data), inputs={"room": Tap}) as served:
        peer = await served.peer("A")
        assert (await peer.ask("publish", channel="room:A", data={"x": "NaN"}))["code"] == 107
        assert await peer.ask("publish", channel="room:A", data={"x": "4"}) == {}
    assert got == [Tap(x=4)]


async def test_a_short_name_of_the_channel_is_checked_too_and_the_error_is_short(plain):
    class Many(BaseModel, extra="forbid"):
        pass

    async with serving(plain, publish=Forward(), inputs={"room": Many}, default_stream="room") as served:
        peer = await served.peer()
        await peer.ask("subscribe", channel="A")
        error = await peer.ask("publish", channel="A", data={f"{n}" * 500: 1 for n in range(9)})
    assert error["code"] == 107
    assert len(error["message"]) < 600


async def test_the_backend_is_asked_only_about_inputs_that_fit(relay):
    asked = []

    async def decide(request):
        asked.append((await request.json())["data"])
        return web.json_response({"result": {}})

    site = web.Application()
    site.router.add_post("/", decide)
    async with TestServer(site, host="127.0.0.1") as server:
        backend = Backend(publish=str(server.make_url("/")), secret=secrets.token_hex(32))
        options = {"backend": backend, "rules": {"room": Rules(publish="backend")}}
        async with serving(relay, publish=Forward(), inputs=MOVES, **options) as served:
            peer = await served.peer("A")
            assert (await peer.ask("publish", channel="room:A", data={"move": "win"}))["code"] == 107
            assert await peer.ask("publish", channel="room:A", data={"move": "roll"}) == {}
            await peer.has({"move": "roll", "dice": 1})
    assert asked == [{"move": "roll"}]


@pytest.mark.extended
async def test_joins_are_recorded_in_a_declared_stream(relay, sqlite_engine):
    async with serving(relay, rules={"room": Rules(record_joins="room")}) as served:
        await served.peer("A")
        await until(lambda: relay.run_once() or column(sqlite_engine, "SELECT id FROM zzol_outbox_event"))
        assert column(sqlite_engine, "SELECT event_type FROM zzol_outbox_event") == ["join"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"inputs": MOVES}, "the hub has inputs, but clients can't publish"),
        ({"publish": print, "inputs": Roll}, "must map stream names to models"),
        ({"publish": print, "inputs": {"chat": Roll}}, "'chat' is not one of the streams"),
        ({"publish": print, "inputs": {"room": int}}, "Pydantic's BaseModel"),
        ({"publish": print, "inputs": {"room": None}}, "must map stream names to models"),
        ({"publish": print, "inputs": MOVES, "binary": True}, "cannot be binary"),
        ({"publish": Forward()}, "clients could publish anything"),
        ({"publish": Forward("rolled"), "inputs": MOVES}, "declared as Rolled"),
        ({"publish": Forward(), "inputs": {"room": Aliased}}, "serialize_by_alias"),
    ],
)
def test_wrong_hubs(relay, options, message):
    with pytest.raises(ConfigurationError, match=message):
        relay.hub("room", tokens=None, **options)


def test_forward_needs_no_model_where_nobody_publishes_and_comes_after_the_declaration(relay):
    relay.hub("room", "chat", tokens=None, publish=Forward(), rules={"room": Rules(publish="nobody")})
    with pytest.raises(ConfigurationError, match="before its hub"):
        relay.declare("chat", rolled=Rolled)


async def test_a_forwarded_input_that_consumers_would_convert_again_is_refused(plain):
    class Bid(BaseModel):
        price: Annotated[int, AfterValidator(lambda euros: euros * 100)]

    plain.declare("room", bid=Bid)
    async with serving(plain, publish=Forward("bid")) as served:
        peer = await served.peer("A")
        error = await peer.ask("publish", channel="room:A", data={"price": 5})
        assert (error["code"], "Bid.price would change again" in error["message"]) == (107, True)
        assert await peer.ask("publish", channel="room:A", data={"price": 0}) == {}
        await peer.has({"price": 0})
