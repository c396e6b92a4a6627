"""Seeded models from Pydantic's features and settings, recorded as a model, a subclass, a row and a dict."""

import json
import random

import jsonschema
import pytest

from tests.typed.random_models import FORMS, UNDECLARED, Generated
from zzol_relay import Event, InvalidEventError
from zzol_relay.typed.declarations import EventTypes
from zzol_relay.typed.schema import json_schema

MODELS = 30


def closed(schema):
    """The output of ``schema`` as the manual has TypeScript read it: a model has only the keys that it lists."""
    for definition in schema["$defs"].values():
        if "properties" in definition:
            definition["additionalProperties"] = False
    return jsonschema.Draft7Validator(schema)


@pytest.mark.release
@pytest.mark.parametrize("is_ordinary", [True, False])
def test_every_form_is_sent_as_the_model_writes_it(is_ordinary):
    refused = 0
    for seed in range(MODELS):
        generated = Generated(random.Random(seed), is_ordinary, with_serializers=seed % 3 > 0)
        types = EventTypes()
        types.declare("room", {"joined": generated.model})
        schema = closed(json_schema(types))
        expected = generated.make("model").model_dump(mode="json", warnings=False)
        for form in FORMS:
            try:
                text = types.check(Event("room:A", "joined"), generated.make(form), 2**30)
            except InvalidEventError:
                assert not is_ordinary, (seed, form)
                refused += 1
                continue
            assert UNDECLARED.encode() not in text, (seed, form)
            assert json.loads(text) == expected, (seed, form)
            schema.validate({"room": {"event": {"type": "joined", "data": expected}}})
    assert refused < MODELS * len(FORMS) / 2
