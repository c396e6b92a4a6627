"""``zzol-relay schema`` describes what is on the wire, and TypeScript's tools understand it."""

import json
import subprocess
from typing import Annotated, Literal

import pytest
from jsonschema import Draft7Validator
from pydantic import BaseModel, Field

from tests.support.cli import run_cli_process
from tests.support.node import installed
from zzol_relay import InvalidEventError
from zzol_relay.typed.declarations import EventTypes
from zzol_relay.typed.schema import json_schema

APPLICATION = """
from __future__ import annotations
from datetime import datetime
from typing import Annotated, Literal
from pydantic import BaseModel, ConfigDict, Field, PlainSerializer, computed_field
from pydantic.alias_generators import to_camel
from zzol_relay import Relay, Stream
from zzol_relay.hub import Forward

print("starting")

class Dealt(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, serialize_by_alias=True)
    game_id: Annotated[int, PlainSerializer(str, return_type=str)]
    hands: dict[str, list[int]]
    cell: tuple[int, str]
    at: datetime
    before: Dealt | None
    note: str = ""
    deck: list[int] = Field([], exclude=True)

    @computed_field
    def players(self) -> int:
        return len(self.hands)

class Play(BaseModel):
    move: Literal["play"]
    card: int = Field(alias="Card")

class Fold(BaseModel):
    move: Literal["fold"] = "fold"

class Tap(BaseModel):
    x: int

streams = [Stream(name="card-table"), Stream(name="taps"), Stream(name="chat")]
relay, empty = Relay("sqlite:////never/opened.db", streams), Relay("sqlite:////never/opened.db", streams)
relay.declare("card-table", dealt=Dealt, closed=None)
moves = Annotated[Play | Fold, Field(discriminator="move")]
relay.hub("card-table", tokens=None, publish=print, inputs={"card-table": moves})
relay.hub("taps", tokens=None, publish=Forward("tap"), inputs={"taps": Tap})
"""
PAGE = """
import type { CardTableEvent, CardTableInput, TapsEvent } from "./events";

export function read({ type, data }: CardTableEvent, tap: TapsEvent) {
  const x: ["tap", number] = [tap.type, tap.data.x];
  if (type === "closed") return data satisfies null;
  const fields: [string, string, number, string | undefined] = [data.gameId, data.at, data.players, data.before?.at];
  const cell: [number, string] = data.cell;
  const hand: number[] | undefined = data.hands.ann;
  // @ts-expect-error A player may have no entry.
  data.hands.ann.length;
  // @ts-expect-error It is not on the wire.
  data.deck;
  // @ts-expect-error Older events may lack it.
  data.note.length;
}

export const inputs: CardTableInput[] = [{ move: "play", Card: 7 }, { move: "fold" }];
// @ts-expect-error The card is missing.
export const wrong: CardTableInput = { move: "play" };
// @ts-expect-error The hub needs the tag, although it has a default.
export const untagged: CardTableInput = {};
"""


@pytest.fixture
def schema_of(tmp_path):
    (tmp_path / "cards.py").write_text(APPLICATION)
    return lambda name: run_cli_process("schema", f"cards:{name}", PYTHONPATH=str(tmp_path))


@pytest.mark.release
@pytest.mark.slow
def test_the_schema_has_the_events_and_inputs_of_each_stream(schema_of):
    schema = schema_of("relay").json
    assert list(schema["properties"]) == ["card-table", "taps"]
    events = schema["properties"]["card-table"]["properties"]["event"]["anyOf"]
    assert [each["properties"] for each in events] == [
        {"type": {"const": "dealt"}, "data": {"$ref": "#/$defs/Dealt"}},
        {"type": {"const": "closed"}, "data": {"type": "null"}},
    ]
    assert list(schema["$defs"]["Dealt"]["properties"]) == [
        "gameId",
        "hands",
        "cell",
        "at",
        "before",
        "note",
        "players",
    ]


@pytest.mark.release
@pytest.mark.slow
def test_a_relay_without_declarations_is_an_error(schema_of):
    answer = schema_of("empty")
    assert (answer.code, answer.out) == (2, "")
    assert "relay.declare()" in answer.err


@pytest.mark.slow
@pytest.mark.release
def test_typescript_gets_the_types_of_the_wire(schema_of, tmp_path):
    (tmp_path / "schema.json").write_text(json.dumps(schema_of("relay").json))
    (tmp_path / "page.ts").write_text(PAGE)
    for program, *arguments in (
        ("json2ts", "schema.json", "events.d.ts", "--no-additionalProperties", "--strictIndexSignatures"),
        ("tsc", "--strict", "--noEmit", "page.ts"),
    ):
        command = [installed(f"node_modules/.bin/{program}"), *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


class Stay(BaseModel, serialize_by_alias=True):
    move: Literal["stay"] = Field("stay", alias="Move")


class Go(BaseModel, serialize_by_alias=True):
    move: Literal["go"] = Field("go", alias="Move")
    then: list[Annotated["Stay | Go", Field(discriminator="move")]] = []
    otherwise: Stay | None = None


@pytest.mark.parametrize(
    ("data", "fits"),
    [
        ({"Move": "stay"}, True),
        ({"then": 1}, False),
        ({"Move": "go", "then": [{"Move": "go"}]}, True),
        ({"Move": "go", "then": [{"then": 1}]}, False),
        ({"Move": "go", "otherwise": {}}, True),
    ],
)
def test_the_schema_requires_a_tag_where_the_hub_does(data, fits):
    moves = Annotated[Stay | Go, Field(discriminator="move")]
    types = EventTypes()
    types.declare("room", {"moved": moves})
    read = types.input_reader("room", moves, None)
    schema = Draft7Validator(json_schema(types))
    right = {"input": {"Move": "go"}, "event": {"type": "moved", "data": {"Move": "go"}}}
    assert schema.is_valid({"room": right | {"input": data}}) is fits
    assert schema.is_valid({"room": right | {"event": {"type": "moved", "data": data}}}) is fits
    if not fits:
        with pytest.raises(InvalidEventError, match="discriminator"):
            read(json.dumps(data).encode())


@pytest.mark.parametrize("discriminator", ["kind", {"propertyName": "kind"}])
def test_a_default_that_looks_like_a_union_stays_as_it_is(discriminator):
    default = {"oneOf": [1, {"title": "a"}], "discriminator": discriminator}

    class Form(BaseModel):
        rule: dict = default

    types = EventTypes()
    types.declare("room", {"asked": Form})
    assert json_schema(types)["$defs"]["Form"]["properties"]["rule"]["default"] == default
