"""The rules that choose a deployment's effective settings, which protect events."""

import copy
import pickle

import msgspec
import pytest

from zzol_relay import Settings, Stream
from zzol_relay.base.effective_settings.rules import (
    STORE_AFTER_SECONDS,
    EffectiveSettings,
    ProcessSettings,
    Trimming,
    explicit_values,
)

HOUR = 3600.0
DAY = 24 * HOUR
RETENTION = "streams.room.retention"
GROUPS = "streams.room.groups"


def claims(*values, seconds=0.0):
    return [ProcessSettings(f"process {number}", each, seconds) for number, each in enumerate(values)]


def test_a_value_is_named_even_if_it_is_the_default():
    assert explicit_values(Settings.load({}), [Stream(name="room")]) == {GROUPS: False}
    named = explicit_values(Settings(retention=DAY, on_dead_letter="skip"), [Stream(name="room", retention=600)])
    assert named == {"retention": DAY, "on_dead_letter": "skip", RETENTION: 600, GROUPS: False}
    assert explicit_values(Settings.load({"ZZOL_INBOX_RETENTION": "7d"}), []) == {"inbox_retention": 7 * DAY}


@pytest.mark.parametrize(
    "duplicate", [copy.copy, copy.deepcopy, msgspec.structs.replace, lambda each: pickle.loads(pickle.dumps(each))]
)
def test_a_copy_names_the_same(duplicate):
    settings, stream = Settings(audit_retention=DAY), Stream(name="room", shards=2)
    assert explicit_values(duplicate(settings), [duplicate(stream)]) == {"audit_retention": DAY, GROUPS: False}
    assert (duplicate(settings), duplicate(stream)) == (settings, stream)


@pytest.mark.parametrize(
    ("own", "running", "stored", "holds"),
    [
        (None, 30 * DAY, None, 30 * DAY),
        (None, None, 30 * DAY, 30 * DAY),
        (None, HOUR, HOUR, DAY),
        (None, HOUR, 30 * DAY, 30 * DAY),
        (HOUR, 30 * DAY, None, 30 * DAY),
        (HOUR, HOUR, 30 * DAY, HOUR),
        (None, "a later release's", ["form"], DAY),
    ],
)
def test_the_retention_of_a_process(own, running, stored, holds):
    settings = Settings() if own is None else Settings(retention=own)
    effective_settings = EffectiveSettings(
        running=claims({"retention": running} if running else {}), stored={"retention": stored}
    )
    assert effective_settings.applied(settings).retention == holds


@pytest.mark.parametrize(
    ("running", "stored", "trimming"),
    [
        ([], {}, None),
        ([{GROUPS: False}], {}, (600, False)),
        ([{GROUPS: False}, {GROUPS: True, RETENTION: 60}], {}, (600, True)),
        ([{GROUPS: False}, {GROUPS: True, RETENTION: 60}], {RETENTION: 60}, (60, True)),
        ([{GROUPS: False}, {GROUPS: False, RETENTION: 60}], {RETENTION: HOUR}, (HOUR, False)),
        ([{GROUPS: False, RETENTION: 0}, {GROUPS: False, RETENTION: HOUR}], {}, (0, False)),
        ([{GROUPS: False}], {GROUPS: True, RETENTION: HOUR}, (HOUR, False)),
        ([{GROUPS: False}], {GROUPS: False, RETENTION: 60}, (600, False)),
        ([{GROUPS: False, RETENTION: 60}], {GROUPS: False, RETENTION: HOUR}, (HOUR, False)),
        ([{GROUPS: False, RETENTION: 60}], {GROUPS: False}, (600, False)),
        ([{GROUPS: False, RETENTION: 60}], {}, (60, False)),
        ([], {GROUPS: True, RETENTION: 60}, (60, True)),
        ([], {GROUPS: False}, (600, False)),
    ],
)
def test_the_trimming_of_a_stream(running, stored, trimming):
    assert EffectiveSettings(running=claims(*running), stored=stored).trimming_of("room") == trimming


@pytest.mark.parametrize(
    ("stored", "retention"), [({}, 60), ({GROUPS: True}, 600), ({RETENTION: HOUR}, HOUR), ({RETENTION: 60}, 60)]
)
def test_a_consumer_trims_by_a_shorter_retention_only_once_it_is_stored(stored, retention):
    effective_settings = EffectiveSettings(running=claims({GROUPS: True, RETENTION: 60}), stored=stored)
    assert effective_settings.retention_of(Stream(name="room", groups=True, retention=60)) == retention


def test_0_is_for_ever_only_in_a_stream():
    """``Settings(...)`` does not check numbers, and the cleanup takes 0 as it is."""
    effective_settings = EffectiveSettings(running=claims({"audit_retention": 0}))
    assert effective_settings.applied(Settings()).audit_retention == Settings().audit_retention


def test_a_process_that_has_just_gone_can_only_protect_more():
    running = claims({GROUPS: False})
    assert EffectiveSettings(running, departed=claims({RETENTION: 5})).trimming_of("room") == Trimming(600, False)
    assert EffectiveSettings(running, departed=claims({RETENTION: 0, GROUPS: True})).trimming_of("room") == Trimming(
        0, True
    )


def test_a_value_is_stored_when_its_process_is_old_and_nobody_asks_for_more():
    old = claims({"retention": 2 * DAY, "on_dead_letter": "skip"}, seconds=STORE_AFTER_SECONDS)
    young = claims({"retention": 30 * DAY, "audit_retention": DAY}, seconds=STORE_AFTER_SECONDS - 1)
    assert EffectiveSettings(young).to_store() == {}
    assert EffectiveSettings([*old, *young]).to_store() == {"on_dead_letter": "skip"}
    assert EffectiveSettings(old, departed=young).to_store() == {"on_dead_letter": "skip"}
    assert EffectiveSettings(old, stored={"retention": 30 * DAY, "on_dead_letter": "skip"}).to_store() == {
        "retention": 2 * DAY
    }
