"""A handler that asks for the model gets it. The annotations of this file are strings."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import pickle
import types
from typing import TYPE_CHECKING, Annotated, Any, NewType, Optional, TypeVar

import pytest
from pydantic import BaseModel, ConfigDict
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from typing_extensions import TypeAliasType

from tests.support.consumers import FAST
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import until
from tests.typed.models import Joined, Left, Rolled
from zzol_relay import ConfigurationError, Event, InboundEvent, Stream
from zzol_relay.testing import run_consumers

if TYPE_CHECKING:
    from decimal import Decimal

    from sqlalchemy.orm import Session

ANN = {"player": "ann", "points": 4}
RolledEvent = InboundEvent[Rolled]


@pytest.fixture
def send(sqlite_engine, make_relay):
    """Publishes as another program does, which has other declarations or none."""
    other = make_relay(sqlite_engine, [Stream(name="room", groups=True)], start=False)
    return lambda type, data, **fields: other.publish_sync(Event("room:A", type, data, **fields))


@pytest.mark.extended
async def test_only_those_who_ask_get_the_model(relay, send):
    got = {}

    def typed(session: Session, event: InboundEvent[Rolled], name="typed"):
        got[name] = event.data

    @functools.wraps(typed)
    def decorated(*arguments):
        typed(*arguments, name="decorated")

    class Instance:
        def __call__(self, session, event: RolledEvent):
            got["instance"] = event.data

    def bare(session, event: InboundEvent):
        got["bare"] = event.data

    def as_dict(session, event: InboundEvent[dict[str, Any]]):
        got["dict"] = event.data

    def unreadable(session, event: Decimal):
        got["unreadable"] = event.data

    handlers = [typed, decorated, functools.partial(typed, name="partial"), Instance(), bare, as_dict, unreadable]
    for number, handler in enumerate(handlers):
        assert relay.consumer(f"c{number}", stream="room", types=["rolled"])(handler) is handler
    send("rolled", ANN)
    await run_consumers(relay, timeout=60)

    models = dict.fromkeys(("typed", "decorated", "partial", "instance"), Rolled(**ANN))
    assert got == models | dict.fromkeys(("bare", "dict", "unreadable"), ANN)


@ON_ONE_DATABASE
async def test_an_async_handler(engine, relay_tables, make_relay):
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_relay(async_engine, [Stream(name="room", groups=True)], start=False, **FAST)
    relay.declare("room", rolled=Rolled)
    got = []

    @relay.consumer("ranking", stream="room")
    async def add_points(session, event: InboundEvent[Rolled]):
        got.append(await session.scalar(text("SELECT :points"), {"points": event.data.points}))

    relay.publish_sync("room:A", "rolled", ANN)
    await run_consumers(relay, timeout=60)
    await async_engine.dispose()
    assert got == [4]


@ON_ONE_DATABASE
async def test_partials_of_async_handlers(engine, relay_tables, make_relay):
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    relay = make_relay(async_engine, [Stream(name="room", groups=True)], start=False, **FAST)
    relay.declare("room", rolled=Rolled)
    got = {}

    async def bare(name, session, event):
        got[name] = event.data

    class Typed:
        async def __call__(self, name, session, event: InboundEvent[Rolled]):
            got[name] = event.data

    @functools.wraps(bare)
    async def forgetful(*arguments):
        return bare(*arguments)

    for name, handler in {"bare": bare, "instance": Typed(), "method": Typed().__call__}.items():
        relay.consumer(name, stream="room")(functools.partial(handler, name))
    relay.publish_sync("room:A", "rolled", ANN)
    await run_consumers(relay, timeout=60)
    relay.consumer("forgetful", stream="room")(functools.partial(forgetful, "forgetful"))
    await run_consumers(relay, timeout=60)
    await async_engine.dispose()
    assert got == {"bare": ANN, "instance": Rolled(**ANN), "method": Rolled(**ANN), "forgetful": ANN}


@pytest.mark.extended
async def test_the_model_hides_no_mistake(relay, send):
    @relay.consumer("ranking", stream="room")
    @contextlib.contextmanager
    def add_points(session, event: InboundEvent[Rolled]):
        yield

    send("rolled", ANN)
    with pytest.raises(AssertionError, match="must not yield"):
        await run_consumers(relay, timeout=60)


def test_a_type_that_is_no_string_is_refused_with_the_cure(relay):
    kinds = enum.Enum("Kind", {"ROLLED": "rolled", "LEFT": "left"})
    with pytest.raises(ConfigurationError, match=r"\.value"):
        relay.consumer("ranking", stream="room", types=list(kinds))(lambda session, event: None)


async def test_the_type_chooses_among_models_with_the_same_fields(relay, send):
    got = []

    @relay.consumer("seats", stream="room")
    def seats(session, event: InboundEvent[Joined | Left]):
        got.append(type(event.data))

    for type_ in ("left", "rolled", "joined"):
        send(type_, ANN)
    await run_consumers(relay, timeout=60)
    assert got == [Left, Joined]


class Closed(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)
    cell: tuple[int, int]
    note: str = "none"


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    inner: list[Joined]


@pytest.mark.extended
async def test_an_old_process_lives_with_the_events_of_a_new_one(plain, send):
    plain.declare("room", closed=Closed, open=Open)
    typed, bare = [], []

    @plain.consumer("typed", stream="room", versions={"closed": 1})
    def handle(session, event: InboundEvent[Closed] | InboundEvent[Open]):
        typed.append(event.data.model_dump())

    plain.consumer("bare", stream="room")(lambda session, event: bare.append(event.type))
    send("invented", 1)
    send("closed", {"cell": [1, 2], "new": 1})
    send("open", {"inner": [ANN], "new": 1})
    await run_consumers(plain, timeout=60)

    assert typed == [{"cell": (1, 2), "note": "none"}, {"inner": [{"player": "ann"}], "new": 1}]
    assert bare == ["invented", "closed", "open"]


@pytest.mark.extended
async def test_the_model_is_made_after_the_upcast(plain, send):
    plain.declare("room", rolled=Joined | Rolled)
    got = []

    def upcast(event):
        return dataclasses.replace(event, data={"points": 1} | event.data)

    @plain.consumer("ranking", stream="room", types=["rolled"], upcast=upcast)
    def handle(session, event: InboundEvent[Rolled]):
        got.append(event.data)

    send("rolled", {"player": "bob"})
    await run_consumers(plain, timeout=60)
    assert got == [Rolled(player="bob", points=1)]


@pytest.mark.extended
@pytest.mark.parametrize("plain", [{"max_attempts": 2}], indirect=True)
async def test_data_that_does_not_fit_becomes_a_dead_letter_without_its_values(relay, send, caplog):
    got = []

    @relay.consumer("ranking", stream="room")
    def handle(session, event: InboundEvent[Rolled]):
        got.append(event.data)

    send("rolled", {"player": "ann", "points": "hunter2"})
    send("rolled", ANN)
    async with relay:
        await until(lambda: got)
        (dead,) = relay.consumer_dead_letters.list()
    assert got == [Rolled(**ANN)]
    assert "does not fit Rolled: points:" in dead.last_error
    assert "does not fit" in caplog.text
    assert "hunter2" not in dead.last_error + caplog.text


def asks_for_rolled(session, event: InboundEvent[Rolled]): ...
def asks_for_closed(session, event: InboundEvent[Closed]): ...
def asks_for_no_model(session, event: InboundEvent[Event]): ...
def asks_for_a_hidden_name(session, event: InboundEvent[Decimal]): ...


@pytest.mark.parametrize(
    ("handler", "options", "message"),
    [
        (lambda session, event: None, {"types": ["roled"]}, "'ranking': 'roled' .*did you mean 'rolled'"),
        (asks_for_rolled, {"types": ["rolled", "joined"]}, "asks for Rolled, but 'joined' is declared as Joined"),
        (asks_for_rolled, {"stream": "chat"}, "declare the types of 'chat' before it"),
        (asks_for_closed, {}, "no type of 'room' is declared as that"),
        (asks_for_no_model, {}, "Pydantic's BaseModel"),
        (asks_for_a_hidden_name, {}, "not under TYPE_CHECKING"),
        (lambda event: None, {}, r"must take \(session, event\)"),
    ],
)
def test_wrong_consumers(relay, handler, options, message):
    with pytest.raises(ConfigurationError, match=message):
        relay.consumer("ranking", **{"stream": "room"} | options)(handler)


class OldRolled(BaseModel):
    player: str
    pips: int


def asks_for_rolled_or_joined(session, event: InboundEvent[Rolled | Joined]): ...


@pytest.mark.extended
async def test_a_type_that_is_declared_in_two_versions_is_not_skipped(plain, send):
    plain.declare("room", joined=Joined, rolled=OldRolled | Rolled)
    got = []

    def upcast(event):
        return dataclasses.replace(event, data=event.data | {"points": event.data.get("pips")})

    @plain.consumer("both", stream="room", upcast=upcast)
    def both(session, event: InboundEvent[Rolled | Joined]):
        got.append(event.data)

    send("rolled", {"player": "ann", "pips": 4})
    await run_consumers(plain, timeout=60)
    assert got == [Rolled(**ANN)]
    # This would fit Joined.
    send("rolled", {"player": "bob"})
    with pytest.raises(AssertionError, match="does not fit Rolled"):
        await run_consumers(plain, timeout=60)


def test_a_handler_that_knows_one_of_two_versions_needs_an_upcast(plain):
    plain.declare("room", joined=Joined, rolled=OldRolled | Rolled)
    with pytest.raises(ConfigurationError, match=r"'rolled' is declared as OldRolled \| Rolled"):
        plain.consumer("both", stream="room")(asks_for_rolled_or_joined)
    plain.consumer("one", stream="room", upcast=lambda event: event)(asks_for_rolled)


def test_plain_data_may_be_optional(plain):
    def handle(session, event: InboundEvent[dict[str, Any] | None]): ...

    assert plain.consumer("ranking", stream="room")(handle) is handle


def test_webhooks_are_checked_too_and_the_own_types_pass(relay):
    with pytest.raises(ConfigurationError, match="did you mean 'rolled'"):
        relay.webhook("hook", stream="room", url="http://127.0.0.1:1/", types=["roled"])
    relay.consumer("visits", stream="room", types=["join", "leave"])(lambda session, event: None)


def test_a_declaration_after_a_consumer_is_refused(plain):
    plain.consumer("ranking", stream="room", types=["roled"])(lambda session, event: None)
    with pytest.raises(ConfigurationError, match="before the consumer 'ranking'"):
        plain.declare("room", rolled=Rolled)


def test_a_test_can_make_and_pickle_a_typed_event():
    event = InboundEvent[Rolled]("room:A", "rolled", Rolled(**ANN), entry_id="1-0")
    assert type(event) is InboundEvent
    assert pickle.loads(pickle.dumps(event)) == event


def annotated_with(annotation, got):
    def handle(session, event):
        got.append(event.data)

    handle.__annotations__["event"] = annotation
    return handle


T = TypeVar("T")
MaybeEvent = TypeAliasType("MaybeEvent", InboundEvent[T] | None, type_params=(T,))
SPELLINGS = [
    "InboundEvent[Rolled] | None",
    "None | RolledEvent",
    Optional["InboundEvent[Rolled]"],
    Annotated[RolledEvent | None, "note"],
    Annotated[RolledEvent, "note"] | None,
    TypeAliasType("Maybe", RolledEvent | None),
    TypeAliasType("Quoted", "InboundEvent[Rolled]"),
    MaybeEvent[Rolled],
    NewType("New", RolledEvent),
    TypeVar("Bound", bound=RolledEvent),
    types.new_class("Subclass", (RolledEvent,)),
]


@pytest.mark.extended
async def test_each_spelling_gets_the_model_and_only_its_types(relay, send):
    got = [[] for _ in SPELLINGS]
    for number, annotation in enumerate(SPELLINGS):
        relay.consumer(f"c{number}", stream="room")(annotated_with(annotation, got[number]))
    send("joined", {"player": "ann"})
    send("rolled", ANN)
    await run_consumers(relay, timeout=60)
    assert got == [[Rolled(**ANN)]] * len(SPELLINGS)


@pytest.mark.parametrize(
    ("annotation", "options", "message"),
    [
        (RolledEvent | None, {"stream": "chat"}, "declare the types of 'chat'"),
        (RolledEvent | None, {"stream": "room", "types": ["joined"]}, "'joined' is declared as Joined"),
        (RolledEvent | dict, {"stream": "room"}, "also allows other types"),
    ],
)
def test_a_spelling_that_cannot_get_its_model_is_refused(relay, annotation, options, message):
    with pytest.raises(ConfigurationError, match=message):
        relay.consumer("ranking", **options)(annotated_with(annotation, []))


@pytest.mark.extended
async def test_a_spelling_without_a_model_gets_plain_data(relay, send):
    got = []
    relay.consumer("plain", stream="room")(annotated_with(InboundEvent[dict] | None, got))
    relay.consumer("bare", stream="room")(annotated_with(InboundEvent | None, got))
    send("joined", {"player": "ann"})
    await run_consumers(relay, timeout=60)
    assert got == [{"player": "ann"}] * 2
