"""Models in a stream with ``per_user``. A model's aliases and defaults must neither deal a hand nor show one."""

import dataclasses
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, NamedTuple
from unittest import mock

import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PlainValidator,
    RootModel,
    SkipValidation,
    computed_field,
    create_model,
    field_serializer,
    model_serializer,
    model_validator,
)
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from tests.support.hub import serving
from tests.support.private_fields import row
from tests.support.site import Site
from zzol_relay import ConfigurationError
from zzol_relay.app.internals import process_of
from zzol_relay.hub import Backend, Forward, Rules

RULES = {"room": Rules(per_user="hands")}
HANDS = {"bob": [1]}


class Played(BaseModel):
    card: int = 0
    hands: dict[str, list[int]] = {"bob": [0]}


class ByItsName(BaseModel, validate_by_name=True, serialize_by_alias=True):
    cards: dict[str, list[int]] = Field({}, alias="hands")


class InAnyCase(RootModel[dict[str, dict[str, list[int]]]]):
    @model_validator(mode="before")
    @classmethod
    def lower(cls, data):
        return {name.lower(): value for name, value in data.items()}


class NotWritten(BaseModel):
    hands: dict[str, list[int]] = Field({}, alias="cards", exclude=True)


@pytest.mark.parametrize("publish", [Forward(), lambda member, data: None], ids=["forward", "callback"])
@pytest.mark.parametrize(("model", "name"), [(ByItsName, "cards"), (InAnyCase, "HANDS"), (NotWritten, "cards")])
async def test_a_player_cannot_send_the_field_by_another_name(plain, publish, model, name):
    async with serving(plain, rules=RULES, publish=publish, inputs={"room": model}) as served:
        eve = await served.peer("A", user="eve")
        assert (await eve.ask("publish", channel="room:A", data={name: HANDS})).get("code") == 107
        assert await eve.ask("publish", channel="room:A", data={}) == {}


async def test_a_default_of_the_field_is_not_forwarded(plain):
    plain.declare("room", played=Played)
    async with serving(plain, rules=RULES, publish=Forward("played")) as served:
        eve = await served.peer("A", user="eve")
        assert await eve.ask("publish", channel="room:A", data={"card": 7}) == {}
        await eve.has({"card": 7})


async def test_a_forwarded_partial_update_stays_partial(plain):
    plain.declare("room", changed=create_model("Change", nickname=(str, ""), email=(str | None, None)))
    async with serving(plain, rules=RULES, publish=Forward("changed")) as served:
        eve = await served.peer("A", user="eve")
        assert await eve.ask("publish", channel="room:A", data={"nickname": "Evie", "junk": 1}) == {}
        await eve.has({"nickname": "Evie"})


class Table(ByItsName):
    turn: int = 0


class Shown(BaseModel):
    cards: dict[str, list[int]]


DEALT = {"ann": [1], "bob": [2]}
OWN = {"ann": [1]}


async def publish_like_1_11(relay, data):
    """Release 1.11 stored a dict or a row under its own keys."""
    types = process_of(relay).event_types
    with mock.patch.dict(types.events, clear=True):
        await relay.publish("room:A", "dealt", data)


async def test_the_field_is_private_under_every_key_that_its_model_reads(plain):
    plain.declare("room", dealt=Table, shown=Shown)
    async with serving(plain, rules=RULES) as served:
        ann = await served.peer("A", user="ann")
        await plain.publish("room:A", "dealt", row(turn=1, cards=DEALT))
        await publish_like_1_11(plain, {"turn": 2, "cards": DEALT})
        await publish_like_1_11(plain, {"turn": 3, "cards": DEALT, "hands": DEALT})
        await plain.publish("room:A", "dealt", Table(turn=4, cards=DEALT))
        await plain.publish("room:A", "shown", row(cards=DEALT))
        await ann.has(
            {"turn": 1, "hands": OWN},
            {"turn": 2, "cards": OWN},
            {"turn": 3, "cards": {}, "hands": OWN},
            {"turn": 4, "hands": OWN},
            {"cards": DEALT},
        )


@pytest.mark.parametrize(
    ("render", "expected"),
    [
        (lambda entry: {"was": entry.json()}, {"was": {"cards": {}}, "cards": OWN}),
        (lambda entry: {"hands": entry.json()["cards"]}, {"hands": OWN}),
    ],
    ids=["wraps", "renames"],
)
async def test_render_gets_no_shares_under_another_key(plain, render, expected):
    plain.declare("room", dealt=Table)
    async with serving(plain, rules=RULES, render=render) as served:
        ann = await served.peer("A", user="ann")
        await publish_like_1_11(plain, row(cards=DEALT))
        await ann.has(expected)


async def test_only_the_backend_may_set_the_field_of_a_model(plain):
    async with Site().running() as site:
        options = {
            "backend": Backend(secret="the-secret-of-the-tests", timeout=20, publish=site.url("publish")),
            "rules": {"room": Rules(publish="backend", per_user="hands")},
        }
        async with serving(plain, publish=Forward(), inputs={"room": ByItsName}, **options) as served:
            bob = await served.peer("A", user="bob")
            site.answers["publish"] = {"result": {}}
            assert (await bob.ask("publish", channel="room:A", data={"cards": HANDS})).get("code") == 107
            assert await bob.ask("publish", channel="room:A", data={}) == {}
            site.answers["publish"] = {"result": {"data": {"hands": HANDS | {"ann": [2]}}}}
            assert await bob.ask("publish", channel="room:A", data={}) == {}
            await bob.has({}, {"hands": HANDS})


class Dealt(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, serialize_by_alias=True, validate_by_name=True)

    hidden_hands: dict[str, list[int]]


@pytest.mark.parametrize("model", [Dealt, Played | Dealt, RootModel[Played | Dealt]])
def test_a_rule_that_misses_the_name_in_json_is_refused(plain, model):
    plain.declare("room", dealt=model, closed=None)
    with pytest.raises(ConfigurationError, match=r"Dealt\.hidden_hands is written as 'hiddenHands'"):
        plain.hub("room", tokens=None, rules={"room": Rules(per_user="hidden_hands")})
    plain.hub("room", tokens=None, rules={"room": Rules(per_user="hiddenHands")})


def test_the_types_are_declared_before_a_hub_with_the_rule(plain):
    plain.hub("room", tokens=None, rules={"room": Rules(per_user="hidden_hands")})
    with pytest.raises(ConfigurationError, match="before its hub"):
        plain.declare("room", dealt=Dealt)


Hands = dict[str, list[int]]


def model(**fields):
    return create_model("Table", **fields)


class WithPast(BaseModel):
    hands: Hands
    before: list["WithPast"] = []


@dataclasses.dataclass
class AsDataclass:
    hands: Hands


class AsTypedDict(TypedDict):
    hands: Hands


class AsTuple(NamedTuple):
    game: Played


class Computed(BaseModel):
    @computed_field
    def hands(self) -> Hands:
        return HANDS


class ComputedWithAlias(BaseModel, serialize_by_alias=True):
    @computed_field(alias="cards")
    def hands(self) -> Hands:
        return HANDS


class Flattened(BaseModel):
    game: Played

    @model_serializer
    def flat(self):
        return {"hands": self.game.hands}


class Counted(BaseModel):
    hands: Hands
    game: Played

    @field_serializer("game")
    def count(self, game) -> int:
        return len(game.hands)


def hub_with(relay, name, **options):
    return relay.hub("room", tokens=None, rules={"room": Rules(per_user=name)}, **options)


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if "per_user" in each.getMessage()]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("declared", "place"),
    [
        (model(game=Played), "game.hands"),
        (model(game=Played | None), "game.hands"),
        (model(hands=Hands, before=list[Played]), "before.*.hands"),
        (WithPast, "before.*.hands"),
        (model(games=dict[str, Played]), "games.*.hands"),
        (model(games=Sequence[Played]), "games.*.hands"),
        (model(games=deque[Played]), "games.*.hands"),
        (model(games=tuple[int, Played]), "games.*.hands"),
        (model(pair=AsTuple), "pair.*.hands"),
        (RootModel[list[Played]], "*.hands"),
        (model(game=SkipValidation[Played]), "game.hands"),
        (model(game=Annotated[Played, PlainValidator(lambda value: value)]), "game.hands"),
        (model(game=AsDataclass), "game.hands"),
        (model(game=AsTypedDict), "game.hands"),
        (model(game=Computed), "game.hands"),
        (model(game=ByItsName), "game.hands"),
        (model(game=model(hands=Mapping[str, int] | None)), "game.hands"),
        (model(game=model(hands=defaultdict[str, int])), "game.hands"),
        (model(game=model(hands=RootModel[Hands])), "game.hands"),
    ],
)
def test_a_field_below_the_top_level_is_refused(plain, declared, place):
    plain.declare("room", played=Played, dealt=declared)
    with pytest.raises(ConfigurationError, match="below the top level") as raised:
        hub_with(plain, "hands")
    assert f"'dealt' of 'room' writes {place!r}" in str(raised.value)


@pytest.mark.extended
@pytest.mark.parametrize(
    "name", ["secret", "Secrets", "secrets ", "data.secrets", "secrets, roles", "secerts", "secrats"]
)
@pytest.mark.parametrize("declared", [model(secrets=Hands), model(game=model(secrets=Hands))], ids=["top", "nested"])
def test_a_near_name_is_refused(plain, declared, name):
    plain.declare("room", dealt=declared, closed=None)
    with pytest.raises(ConfigurationError, match=r"writes '(game\.)?secrets'.*per_user='secrets'"):
        hub_with(plain, name)


@pytest.mark.extended
@pytest.mark.parametrize(
    "types",
    [
        {"dealt": model(turn=int)},
        {"dealt": model(hand=int)},
        {"dealt": model(bands=Hands)},
        {"dealt": model(hands=(Hands, Field({}, exclude=True)))},
        {"dealt": model(game=model(hands=Any))},
        {"dealt": ComputedWithAlias},
        {"dealt": Flattened},
        {"dealt": Played, "passed": model(hand=Hands)},
    ],
)
def test_a_doubt_is_one_warning(plain, caplog, types):
    plain.declare("room", **types)
    hub = hub_with(plain, "hands")
    assert len(warnings(caplog)) == 1
    assert [each.name for each in hub._per_user_validator.suspicions()] == ["per-user:room"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("declared", "name"),
    [
        (Played | None, "hands"),
        (Computed, "hands"),
        (ComputedWithAlias, "cards"),
        (Counted, "hands"),
        (RootModel[AsTypedDict], "hands"),
        (model(Hands=Hands), "Hands"),
        (model(hands=Any), "hands"),
        (model(hands=dict[str, Played]), "hands"),
        (model(hands=Hands, hand=Hands, score=model(hands=int)), "hands"),
        (model(hands=Hands, game=(Played, Field(Played(), exclude=True))), "hands"),
    ],
)
def test_a_sound_model_starts_without_a_warning(plain, caplog, declared, name):
    plain.declare("room", dealt=declared, left=model(user=str), closed=None)
    hub_with(plain, name)
    assert not warnings(caplog)


def test_a_nested_dict_whose_keys_are_no_users_only_warns(plain, caplog):
    odds = create_model("Odds", hands=dict[Literal["pair", "flush"], float])
    plain.declare("room", dealt=create_model("Dealt", hands=dict[str, int], odds=odds))
    plain.hub("room", tokens=None, rules={"room": Rules(per_user="hands")})
    assert len(warnings(caplog)) == 1


def test_a_hub_with_render_only_warns_because_render_may_move_the_field(plain, caplog):
    plain.declare("room", dealt=model(game=Played))
    hub_with(plain, "hands", render=lambda entry: None)
    (warning,) = warnings(caplog)
    assert "'game.hands'" in warning
