"""Seeded models beside release 1.11: instances keep their bytes, and each side reads the other's events."""

import json
import logging
import os
import random
import subprocess
import sys

import pytest

import zzol_relay
from tests.support import releases
from tests.typed.random_models import FORMS, Generated
from zzol_relay import Event, InvalidEventError
from zzol_relay.base.events.data import encode_data
from zzol_relay.typed.declarations import EventTypes

pytestmark = [pytest.mark.upgrades, pytest.mark.release]

MODELS = 100
LIMIT = 2**30


def cases():
    """Yield the name, the declarations and the event of each case. Even seeds have only ordinary types."""
    for seed in range(MODELS):
        # The names of the models are in their JSON.
        Generated.numbers = iter(range(seed * 1000, sys.maxsize))
        generated = Generated(random.Random(seed), is_ordinary=seed % 2 == 0, with_serializers=seed % 3 > 0)
        types = EventTypes()
        types.declare("room", {"joined": generated.model})
        for form in FORMS:
            yield f"{seed} {form}", types, Event("room:A", "joined", generated.make(form))


def is_readable(types, text):
    try:
        types.events["room"]["joined"].read(text.encode())
    except InvalidEventError:
        return False
    return True


def run_release_1_11(new):
    """Return, for each case, what this release stores, whether it reads that, and whether it reads ``new``."""
    results = {}
    for name, types, event in cases():
        try:
            text = types.check(event, encode_data(event.data, LIMIT)).decode()
        except InvalidEventError:
            text = None
        results[name] = [text, text and is_readable(types, text), name in new and is_readable(types, new[name])]
    return results


def test_events_are_compatible_with_release_1_11(tmp_path):
    new = {}
    declarations = {}
    for name, types, event in cases():
        declarations[name] = types
        try:
            new[name] = types.check(event, event.data, LIMIT).decode()
        except InvalidEventError:
            assert int(name.split()[0]) % 2, name

    releases.check_out(releases.RELEASE_1_11, tmp_path)
    env = os.environ | {"PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-P", __file__]
    package, old = json.loads(subprocess.check_output(command, input=json.dumps(new).encode(), env=env, timeout=100))
    assert package.startswith(str(tmp_path))

    for name, (text, was_readable, reads_new) in old.items():
        assert reads_new or name not in new, name
        assert not was_readable or is_readable(declarations[name], text), name
        if name.endswith("model") and name in new:
            assert new[name] == text, name
    assert sum(bool(was_readable) for _, was_readable, _ in old.values()) > 3 * MODELS
    assert sum(name.endswith("model") for name in new) > 0.8 * MODELS


if __name__ == "__main__":
    logging.disable()
    print(json.dumps([zzol_relay.__file__, run_release_1_11(json.load(sys.stdin))]))
