"""The loss check visits shards that owe nothing in turn, and misses no loss because of that."""

from collections import Counter
from datetime import datetime

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.streams import entries, statuses
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.base.redis.keys import key_among, stream_keys
from zzol_relay.recovery.losses.dormant import shards_to_skip
from zzol_relay.recovery.losses.redis.verification import Verifier
from zzol_relay.recovery.losses.rules import unverified
from zzol_relay.recovery.losses.shard_state import ShardState, Witness

KEYS = stream_keys("zzol", "room", 16)
DORMANT = ShardState(epoch="e", witness=Witness("5-0", "a"), kept_from="5-1")


@pytest.mark.parametrize(("count", "rounds"), [(3, 1), (16, 8), (41, 20), (1000, 20)])
def test_each_dormant_shard_has_one_turn(count, rounds):
    states = {str(number): DORMANT for number in range(count)}
    checked = Counter(key for number in range(rounds) for key in states.keys() - shards_to_skip(states, 7 + number))
    assert checked == dict.fromkeys(states, 1)


@pytest.mark.parametrize(
    "state",
    [
        ShardState(),
        unverified(DORMANT),
        ShardState(witness=DORMANT.witness, kept_from="5-0"),
        ShardState(witness=DORMANT.witness, kept_from="5-1", doubted_at=datetime.min),
    ],
)
def test_a_shard_that_may_owe_an_entry_is_never_skipped(state):
    states = dict.fromkeys(KEYS, DORMANT) | {"owing": state}
    assert not any("owing" in shards_to_skip(states, number) for number in range(20))


@pytest.fixture
def here(relay_tables, deploy):
    here = deploy(Stream(name="room", shards=len(KEYS)))
    here.settle()
    return here


@pytest.fixture
def check(here, monkeypatch):
    """Runs a round as the background loop does, and returns the shards that it has checked."""
    epochs = Verifier.epochs
    checked = set()

    def note_shards(verifier, shards, retentions):
        checked.update(shards)
        return epochs(verifier, shards, retentions)

    def run():
        checked.clear()
        here.worker._process.recovery.loss_check.run_once(at_once=True, skips_dormant=True)
        return set(checked)

    monkeypatch.setattr(Verifier, "epochs", note_shards)
    return run


@pytest.mark.extended
@ON_ONE_DATABASE
def test_a_new_epoch_in_one_shard_has_all_of_them_checked(here, check):
    assert len(check()) == 2
    here.redis.flushall()
    assert check() == set(KEYS)


@ON_ONE_DATABASE
def test_the_first_event_of_a_dormant_shard_is_repaired_in_the_next_round(here, check):
    key = key_among(KEYS, "room:A")
    wait_until(lambda: key in check())
    here.record("A")
    wait_until(lambda: here.worker._process.outbox.poller.run_once())
    # In a cluster, one shard can be lost alone.
    here.redis.delete(*here.redis.keys(f"{key}*"))
    assert key in check()
    assert statuses(here.engine) == {"PENDING": 1}
    here.settle()
    assert [each.sequence for each in entries(here.redis, shards=len(KEYS))] == [1]


@ON_ONE_DATABASE
def test_a_new_or_lost_group_has_its_dormant_shard_checked_in_the_next_round(here, check):
    """Until the database knows of a group, a consumer can't tell that Redis has lost it, and may skip events."""
    key = key_among(KEYS, "room:A")
    wait_until(lambda: key in check())
    here.redis.xgroup_create(key, "billing", "$", mkstream=True)
    assert key in check()
    assert key not in check()
    here.redis.delete(*here.redis.keys(f"{key}*"))
    assert key in check()
    assert [group["name"] for group in here.redis.xinfo_groups(key)] == ["billing"]
