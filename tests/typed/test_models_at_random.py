"""Seeded models from Pydantic's features and settings, recorded as a model, a subclass, a row and a dict."""

import dataclasses
import itertools
import json
import logging
import random
import re

import jsonschema
import pytest
from pydantic import (
    BaseModel,
)
from sqlalchemy.orm import Session

from tests.support.outbox import column
from tests.support.private_fields import sender
from tests.typed.random_models import FORMS, UNDECLARED, Generated
from zzol_relay.app.internals import process_of
from zzol_relay.typed.schema import json_schema

MODELS = 30


def closed(schema):
    """The output of ``schema`` as the manual has TypeScript read it: a model has only the keys that it lists."""
    for definition in schema["$defs"].values():
        if "properties" in definition:
            definition["additionalProperties"] = False
    return jsonschema.Draft7Validator(schema)


def declared_values(value):
    if isinstance(value, BaseModel):
        names = [name for name, each in value if name != "hidden" and each != UNDECLARED]
        return "model", {name: declared_values(getattr(value, name)) for name in names}
    if isinstance(value, dict):
        return {key: declared_values(each) for key, each in value.items()}
    return list(map(declared_values, value)) if isinstance(value, list | tuple) else value


@dataclasses.dataclass
class Sent:
    text: bytes
    warnings: list


@pytest.mark.release
@pytest.mark.parametrize("is_ordinary", [True, False])
def test_what_is_declared_is_what_is_sent(plain, sqlite_engine, caplog, is_ordinary):
    generated = {
        f"type{seed}": Generated(random.Random(seed), is_ordinary, with_serializers=seed % 3 > 0)
        for seed in range(MODELS)
    }
    plain.declare("room", **{f"{name}.{form}": each.model for name, each in generated.items() for form in FORMS})
    types = process_of(plain).event_types
    schema = closed(json_schema(types))

    def send(name, data):
        caplog.clear()
        with Session(sqlite_engine) as session, session.begin():
            plain.record(session, "room:A", name, data)
        (text,) = column(sqlite_engine, f"SELECT payload FROM zzol_outbox_event WHERE event_type = '{name}'")
        return Sent(text, [str(each.msg) for each in caplog.records if each.levelno == logging.WARNING])

    changed = 0
    for (type_, each), form in itertools.product(generated.items(), FORMS):
        name = f"{type_}.{form}"
        sent = send(name, each.make(form))
        assert UNDECLARED.encode() not in sent.text, name
        assert (b'"pin"' in sent.text) == (form == "dict" and each.config["extra"] == "ignore"), name
        if form in ("model", "subclass"):
            schema.validate({"room": {"event": {"type": name, "data": json.loads(sent.text)}}})
            is_same = declared_values(types.events["room"][name].read(sent.text)) == declared_values(each.make(form))
            has_warned = any("when the event is read back" in warning for warning in sent.warnings)
            assert is_same != has_warned, name
            changed += has_warned
        bypassed = {match[1] for text in sent.warnings if (match := re.search(r"bypass.* field=\w+\.(\S+)", text))}
        if form == "row":
            assert bypassed >= each.row_bypasses, name
            listed = schema.schema["$defs"][each.name].get("properties")
            assert listed is None or json.loads(sent.text).keys() - listed.keys() <= bypassed, name
        if form != "row" or not each.row_bypasses:
            assert not bypassed, name
        if is_ordinary:
            assert declared_values(types.events["room"][name].read(sent.text)) == declared_values(each.make("model"))
            assert len(sent.warnings) - len(bypassed) == (0 if form == "model" else 1), (name, sent.warnings)
    assert bool(changed) != is_ordinary


@pytest.mark.extended
def test_a_required_excluded_field_is_never_sent():
    for seed in range(MODELS):
        generated = Generated(random.Random(seed), is_ordinary=True, requires_hidden=True)
        send = sender(generated.model)
        for form in ("subclass", "row"):
            sent = send(generated.make(form))
            assert UNDECLARED not in sent, (seed, form)
            assert len(json.loads(sent)) >= len(generated.makers), (seed, form)
