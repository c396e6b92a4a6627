"""The command that changes the number of a stream's shards, without other processes. See also test_reshard_live."""

import asyncio
import contextlib
import re
import uuid
from itertools import chain
from unittest import mock

import pytest
import redis

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.grants import PAGE, create_user
from tests.support.outbox import KEY, column, execute, record
from tests.support.processes import ROOT
from tests.support.streams import statuses
from tests.support.waiting import until, wait_until
from zzol_relay import ConfigurationError, Event, PausedError, ReshardError, Stream
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.redis.keys import shard_of, stream_keys
from zzol_relay.recovery.losses.sql.verification import VerificationStore
from zzol_relay.reshard import drafts
from zzol_relay.reshard.redis.entry_mover import EntryMover
from zzol_relay.reshard.redis.shards import ShardMover
from zzol_relay.reshard.resharding import Resharding
from zzol_relay.reshard.sql import ReshardStore

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

ROOMS = [str(number) for number in range(12)]


@pytest.fixture
def make(engine, make_relay):
    def make(shards=1, **options):
        stream = Stream(name="room", shards=shards, groups=True, retention=0)
        relay = make_relay(engine, [stream], worker=False, mode="polling", start=False, **options)
        relay.run_once()
        return relay

    return make


def layout(engine):
    return column(engine, "SELECT shards FROM zzol_relay_stream")


def contents(client, shards):
    """By channel, the milliseconds and the fields of its entries. All must be in the right shard."""
    found = {}
    for index, key in enumerate(stream_keys("zzol", "room", 8)):
        for entry_id, fields in client.xrange(key):
            assert shard_of(fields["subject"], shards) == index
            found.setdefault(fields["subject"], []).append((entry_order(entry_id)[0], fields))
    return found


async def count_once(relay, engine, expected, version=1):
    def apply(state, entry):
        return (state or 0) + 1, None

    async with relay.projection("count", stream="room", state=int, apply=apply, version=version) as counts:
        for room in ROOMS:
            record(relay, engine, room)
        relay.run_once()
        await until(lambda: dict(counts) == dict.fromkeys(ROOMS, expected))
    await relay.__aexit__()


class Killed(BaseException):
    """The command cleans nothing up after it."""


def accident(owner, method, call, happens):
    """Let something happen before this call of a method."""
    real, calls = getattr(owner, method), []

    def instead(*arguments, **options):
        calls.append(1)
        if len(calls) == call:
            happens()
        return real(*arguments, **options)

    return mock.patch.object(owner, method, instead)


def kill():
    raise Killed


@pytest.mark.extended
async def test_entries_and_states_move_up_and_down(make, engine, redis_client):
    await count_once(make(), engine, 1)
    for count, (old, new) in enumerate(((1, 4), (4, 3)), 2):
        before = contents(redis_client, old)
        assert await asyncio.to_thread(make(old).reshard, "room", new)
        assert contents(redis_client, new) == before
        await count_once(make(new), engine, count)
    # A new version computes its states from the entries.
    await count_once(make(3), engine, 4, version=2)
    assert statuses(engine) == {"PUBLISHED": 48}
    assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_event WHERE former_entry_ids IS NOT NULL") == [0]
    assert column(engine, "SELECT COUNT(*) FROM zzol_relay_audit WHERE action = 'reshard'") == [2]
    assert redis_client.keys("*draft*") == []


@pytest.mark.extended
@pytest.mark.parametrize(
    "step",
    [
        (EntryMover, "copy", 2), (ShardMover, "fence", 2), (ShardMover, "draft", 3), (ShardMover, "install", 1),
        (ShardMover, "install", 3), (ReshardStore, "switch", 1), (Resharding, "_not_yet_switched", 1),
    ],
    ids=lambda step: f"{step[1]}-{step[2]}",
)  # fmt: skip
async def test_the_next_call_finishes_after_a_kill(make, engine, redis_client, step):
    await count_once(make(4), engine, 1)
    relay, before = make(4), contents(redis_client, 4)
    with accident(*step, kill), pytest.raises(Killed):
        relay.reshard("room", 3)
    assert relay.reshard("room", 3)
    assert (layout(engine), relay.pauses.list(), contents(redis_client, 3)) == ([3], [], before)
    assert redis_client.keys("*draft*") == []
    await count_once(make(3), engine, 2)


@pytest.mark.extended
@pytest.mark.parametrize("step", [(ShardMover, "install", 2), (ReshardStore, "switch", 1)], ids=lambda step: step[1])
async def test_states_and_groups_survive_a_loss_during_the_change(make, engine, redis_client, step):
    await count_once(make(4), engine, 1)
    keys = stream_keys("zzol", "room", 4)
    for key in keys:
        redis_client.xgroup_create(key, "php", "$", mkstream=True)
    relay = make(4)
    with accident(*step, redis_client.flushall):
        assert relay.reshard("room", 2)
    assert [len(redis_client.xinfo_groups(key)) for key in keys] == [1, 1, 0, 0]
    await count_once(make(2), engine, 2)
    assert (statuses(engine), relay.pauses.list()) == ({"PUBLISHED": 24}, [])


@pytest.mark.extended
@pytest.mark.parametrize("killed", [False, True])
async def test_moved_events_are_repaired_after_a_later_loss(make, engine, redis_client, killed):
    await count_once(make(3), engine, 1)
    await count_once(make(3), engine, 2)
    relay = make(3)
    if killed:
        with accident(ReshardStore, "unseal", 1, kill), pytest.raises(Killed):
            relay.reshard("room", 2)
    relay.reshard("room", 2)
    relay.run_once()
    assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_event WHERE former_entry_ids IS NOT NULL") == [0]
    redis_client.flushall()
    make(2).run_once()
    assert sequences(redis_client, 2) == {f"room:{room}": [1, 2] for room in ROOMS}
    await count_once(make(2), engine, 3)


def sequences(client, shards):
    return {name: [int(each["sequence"]) for _, each in all_] for name, all_ in contents(client, shards).items()}


def publish_to_all(relay, engine):
    def is_done():
        relay.run_once()
        return statuses(engine).keys() == {"PUBLISHED"}

    for room in ROOMS:
        record(relay, engine, room)
    wait_until(is_done)


@pytest.mark.extended
@pytest.mark.parametrize("killed", [False, True])
@pytest.mark.parametrize(
    "step",
    [
        (ShardMover, "install", 1), (ShardMover, "install", 3), (ReshardStore, "switch", 1),
        (ReshardStore, "relocate", 1), (ReshardStore, "unseal", 1),
    ],
    ids=lambda step: f"{step[1]}-{step[2]}",
)  # fmt: skip
def test_moved_events_are_resent_after_a_loss_during_the_switch(make, engine, redis_client, step, killed):
    def lose():
        redis_client.flushall()
        if killed:
            kill()

    relay = make(3)
    publish_to_all(relay, engine)
    with accident(*step, lose), contextlib.suppress(Killed, ReshardError):
        relay.reshard("room", 2, timeout=1)
    # If the change had not begun, it is canceled, since the repair must come first.
    (shards,) = layout(engine)
    with contextlib.suppress(ReshardError):
        relay.reshard("room", shards)
    assert relay.pauses.list() == []
    (shards,) = layout(engine)
    publish_to_all(make(shards), engine)
    assert sequences(redis_client, shards) == {f"room:{room}": [1, 2] for room in ROOMS}
    assert relay.republish.loss() is None


@pytest.mark.extended
def test_a_change_that_is_canceled_at_the_last_moment_exempts_nothing_from_repairs(make, engine, redis_client):
    relay = make(3)
    publish_to_all(relay, engine)
    with accident(ShardMover, "install", 1, kill), pytest.raises(Killed):
        relay.reshard("room", 2)
    relay.reshard("room", 3)
    relay.run_once()
    assert column(engine, "SELECT COUNT(*) FROM zzol_outbox_event WHERE former_entry_ids IS NOT NULL") == [0]
    redis_client.flushall()
    publish_to_all(relay, engine)
    assert sequences(redis_client, 3) == {f"room:{room}": [1, 2] for room in ROOMS}


@pytest.mark.extended
def test_a_stream_with_many_rows_resumes_before_they_are_updated(make, engine, redis_client, monkeypatch):
    monkeypatch.setattr("zzol_relay.reshard.moved_rows._MAX_PAGES_WHILE_PAUSED", 1)
    published_in = VerificationStore.published_in
    monkeypatch.setattr(VerificationStore, "published_in", lambda *arguments: chain(published_in(*arguments), [[]]))
    relay, pauses = make(3), []
    publish_to_all(relay, engine)
    with accident(ReshardStore, "relocate", 1, lambda: pauses.append(relay.pauses.list())):
        relay.reshard("room", 2)
    assert pauses == [[]]
    redis_client.flushall()
    publish_to_all(make(2), engine)
    assert sequences(redis_client, 2) == {f"room:{room}": [1, 2] for room in ROOMS}


def test_a_killed_change_can_be_cancelled_and_keeps_an_operators_pause(make, engine):
    relay = make()
    with accident(ShardMover, "draft", 1, kill), pytest.raises(Killed):
        relay.reshard("room", 2)
    relay.run_once()
    with pytest.raises(PausedError, match="zzol-relay reshard room 2"):
        relay.publish_sync("room:A", "t")
    assert not relay.pauses.resume("stream", "room")
    (finding,) = (each for each in relay.diagnose() if each.name == "paused:room")
    assert "was interrupted" in str(finding)
    assert relay.pauses.pause("stream", "room", reason="a migration", force=True)
    for shards in (1, 4):
        assert relay.reshard("room", shards)
        assert (layout(engine), [pause.reason for pause in relay.pauses.list()]) == ([shards], ["a migration"])


@pytest.mark.extended
def test_a_group_that_is_behind_holds_it_up_and_is_then_created_on_the_new_shards(make, engine, redis_client):
    relay = make()
    redis_client.xgroup_create(KEY, "php", "0", mkstream=True)
    record(relay, engine)
    relay.run_once()
    with pytest.raises(ReshardError, match=r"group php has not handled.*were not changed"):
        relay.reshard("room", 4, timeout=0.01)
    assert (layout(engine), relay.pauses.list(), redis_client.xlen(KEY)) == ([1], [], 1)
    assert redis_client.keys("*draft*") == []
    redis_client.xreadgroup("php", "one", {KEY: ">"}, noack=True)
    # Its sender died before it marked the row.
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PENDING', stream_entry_id = ''")
    assert relay.reshard("room", 4)
    assert statuses(engine) == {"PUBLISHED": 1}
    keys = stream_keys("zzol", "room", 4)
    assert redis_client.xreadgroup("php", "one", dict.fromkeys(keys, ">")) == []
    # A later group ends at each shard's last entry, which is below its last id.
    for key in keys:
        redis_client.xgroup_create(key, "later", "0")
    assert len(redis_client.xreadgroup("later", "one", dict.fromkeys(keys, ">"), noack=True)) == 1
    assert relay.reshard("room", 2, timeout=0.01)


@pytest.mark.extended
def test_entries_of_other_programs_are_kept_whole(make, redis_server):
    relay, keys = make(2), stream_keys("zzol", "room", 2)
    with redis.Redis.from_url(redis_server.url) as client:
        for key in keys:
            for number in range(3):
                client.xadd(key, {b"\xff": key, b"n": number}, id=f"5-{number}")
        with accident(ShardMover, "install", 1, lambda: client.xadd(keys[0], {b"\xff": b"late", b"n": 9})):
            relay.reshard("room", 1)
        entries = client.xrange(KEY)
    assert [entry_id for entry_id, _ in entries[:6]] == [b"5-%d" % number for number in range(6)]
    assert [int(fields[b"n"]) for _, fields in entries] == [0, 0, 1, 1, 2, 2, 9]


@pytest.mark.extended
def test_an_event_that_was_published_once_is_recognised_in_its_new_shard(make, redis_client):
    relay = make()
    events = [Event(f"room:{room}", "t", event_id=uuid.UUID(int=int(room) + 1)) for room in ROOMS]
    for shards in (4, 4):
        for event in events:
            relay.publish_sync(event, once=True)
        relay.reshard("room", shards)
        relay.run_once()
    assert [len(entries) for entries in contents(redis_client, 4).values()] == [1] * len(ROOMS)


@pytest.mark.extended
def test_lost_events_are_repaired_first(make, engine, redis_client):
    relay = make()
    record(relay, engine, count=3)
    relay.run_once()
    with (
        accident(ShardMover, "fence", 1, redis_client.flushall),
        pytest.raises(ReshardError, match="must be resent first"),
    ):
        relay.reshard("room", 2, timeout=0.3)
    assert (layout(engine), relay.pauses.list()) == ([1], [])
    relay.run_once()
    assert relay.reshard("room", 2)
    assert len(contents(redis_client, 2)["room:A"]) == 3


@pytest.mark.extended
def test_a_redis_without_room_or_without_a_privilege_changes_nothing(make, engine, redis_client, redis_server):
    relay = make()
    for _ in range(10):
        redis_client.xadd(KEY, {"subject": "room:A", "data": "x" * 200_000})
    redis_client.acl_setuser("some", True, passwords=["+a"], keys=["*"], commands=["+@all", "-rename"])
    with pytest.raises(ReshardError, match=r"NOPERM.*rename.*were not changed"):
        make(redis_url=redis_server.url.replace("//", "//some:a@")).reshard("room", 2)
    redis_client.config_set("maxmemory", redis_client.info("memory")["used_memory"] + 1_200_000)
    with pytest.raises(ReshardError, match=r"maxmemory.*were not changed"):
        relay.reshard("room", 2)
    assert (layout(engine), relay.pauses.list(), redis_client.xlen(KEY)) == ([1], [], 10)
    assert redis_client.keys("*draft*") == []


@pytest.mark.extended
async def test_the_privileges_of_the_manual_are_enough(make, make_relay, engine, redis_client, redis_server):
    page = (ROOT / "docs" / "running/maintenance.md").read_text(encoding="utf-8")
    rules = " ".join(re.findall(r"ACL SETUSER zzol_operator (.*?)```", PAGE + page, re.S))
    redis_client.execute_command("ACL", "SETUSER", "operator", *rules.split())
    url = create_user(engine, "operator", without="alembic_version")
    operator = make_relay(
        url.render_as_string(hide_password=False), [], start=False,
        redis_url=redis_server.url.replace("//", "//operator:change-me@"),
    )  # fmt: skip
    await count_once(make(2), engine, 1)
    with pytest.raises(ReshardError, match=r"denied.*were not changed"):
        operator.reshard("room", 4)
    operator._process.database.engine.dispose()
    for line in re.findall(r"GRANT .*(?=;)", page):
        line = line.replace("`game`", f"`{engine.url.database}`")
        execute(engine, line.replace("'zzol_operator'@'%'", f"'{url.username}'@'127.0.0.1'"))
    for key in stream_keys("zzol", "room", 2):
        redis_client.xgroup_create(key, "php", "$", mkstream=True)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'PENDING', stream_entry_id = '', claim_token = event_id")
    assert operator.reshard("room", 4)
    await count_once(make(4), engine, 2)
    redis_client.flushall()
    with pytest.raises(ReshardError, match="must be resent first"):
        operator.reshard("room", 2, timeout=0.01)
    assert [each for each in redis_client.acl_log() if each["object"] != "client|setinfo"] == []


@pytest.mark.extended
def test_refusals_change_nothing(make, engine, database):
    relay = make()
    assert not relay.reshard("room", 1)
    for stream, shards in (("room", 0), ("room", 1025), ("rom", 2)):
        with pytest.raises(ConfigurationError):
            relay.reshard(stream, shards)
    with ReshardStore(database).lock("room"), pytest.raises(ReshardError, match="another command"):
        relay.reshard("room", 2)
    assert (layout(engine), relay.pauses.list()) == ([1], [])


@pytest.mark.extended
def test_the_command_shows_its_progress_and_tells_the_procedures(make, engine, child_env):
    make()
    env = {f"ZZOL_{name}": value for name, value in child_env.items()}
    assert run_cli("sql-api", "install", "--stream", "room", **env).code == 0
    answer = run_cli("reshard", "room", "4", **env)
    lines = answer.out.splitlines()
    assert (answer.code, lines[1], lines[-1], layout(engine)) == (0, "paused the stream room", "done", [4])
    assert column(engine, "SELECT shards FROM zzol_outbox_stream") == [4]


@pytest.fixture
def command(engine, make_relay):
    """A relay that declares no streams, like that of a command or a plain worker."""
    return lambda **options: make_relay(engine, [], worker=False, start=False, **options)


@pytest.mark.parametrize("has_run", [False, True], ids=["unused", "used by a plain worker"])
def test_a_command_without_the_key_prefix_is_refused(make, command, engine, has_run):
    relay = make(key_prefix="shop")
    record(relay, engine)
    relay.run_once()
    if has_run:
        command().run_once()
    for wrong in (command(), command(key_prefix="shp")):
        with pytest.raises(ReshardError, match="key_prefix shop"):
            wrong.reshard("room", 2)
    assert layout(engine) == [1]
    assert command(key_prefix="shop").reshard("room", 2)


@pytest.mark.extended
def test_a_command_without_the_key_prefix_leaves_an_interrupted_change_paused(make, command, engine):
    relay = make(key_prefix="shop")
    with accident(ShardMover, "install", 2, kill), pytest.raises(Killed):
        relay.reshard("room", 2)
    with pytest.raises(ReshardError, match="key_prefix shop"):
        command().reshard("room", 2)
    assert len(relay.pauses.list()) == 1
    assert relay.reshard("room", 2)


@pytest.mark.extended
@pytest.mark.parametrize(("old", "new"), [("zzol", "shop"), ("shop", "zzol"), ("shop", "store")])
def test_after_a_change_of_the_key_prefix_only_the_new_one_is_accepted(make, command, engine, redis_client, old, new):
    before = make(key_prefix=old)
    record(before, engine)
    before.run_once()
    after = make(key_prefix=new)
    if new != "zzol":
        # Until its first event, the default prefix can't be told from one that was left out by mistake.
        assert command(key_prefix=new).reshard("room", 3)
        after.run_once()
    # An entry ID has a resolution of one millisecond.
    published_at = redis_client.time()
    wait_until(lambda: redis_client.time() > (published_at[0], published_at[1] + 1000))
    record(after, engine, "B")
    after.run_once()
    with pytest.raises(ReshardError, match=f"key_prefix {new}"):
        command(key_prefix=old).reshard("room", 2)
    assert command(key_prefix=new).reshard("room", 2)


@pytest.mark.extended
def test_replaying_a_dead_letter_does_not_bring_back_its_key_prefix(make, command, engine, redis_client):
    record(make(key_prefix="shop"), engine)
    execute(engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER'")
    after = make(key_prefix="store")
    record(after, engine, "B")
    after.run_once()
    published_at = redis_client.time()
    wait_until(lambda: redis_client.time() > (published_at[0], published_at[1] + 1000))
    assert after.dead_letters.replay([each.event_id for each in after.dead_letters.list()]) == 1
    after.run_once()
    assert command(key_prefix="store").reshard("room", 2)
    with pytest.raises(ReshardError, match="key_prefix store"):
        command(key_prefix="shop").reshard("room", 3)


@pytest.mark.extended
def test_a_command_with_a_shorter_dedup_window_moves_all_deduplication_keys(make, command, redis_client):
    relay = make(dedup_window=3600)
    ids = {f"room:{room}": str(uuid.uuid4()) for room in ROOMS}
    for number, (channel, event_id) in enumerate(ids.items()):
        entry_id = f"{(redis_client.time()[0] - 1800) * 1000}-{number}"
        redis_client.xadd(KEY, {"id": event_id, "subject": channel}, id=entry_id)
        redis_client.set(f"{KEY}:seen:{event_id}", entry_id, ex=1800)
    command().reshard("room", 4)
    relay.run_once()
    for channel, event_id in ids.items():
        relay.publish_sync(Event(channel, "t", event_id=uuid.UUID(event_id)), once=True)
    assert [len(entries) for entries in contents(redis_client, 4).values()] == [1] * len(ROOMS)


@pytest.mark.extended
def test_a_process_with_a_longer_heartbeat_interval_is_waited_for(make, engine, database):
    relay = make(heartbeat_interval=0.5)
    report = {"interval": 2.0, "declared": {"streams": {"room": 1}}}
    InstanceStore(database).beat(b"s" * 16, "slow:1", "2.0.0", "app", "closed", report)
    execute(engine, "UPDATE zzol_relay_instance SET beat_at = beat_at - INTERVAL 1 SECOND")
    slow = [each for each in InstanceStore(database).all() if each.name == "slow:1"]
    with mock.patch.object(ReshardStore, "running", return_value=slow), pytest.raises(ReshardError, match="slow:1"):
        relay.reshard("room", 2, timeout=0.01)


@pytest.mark.extended
async def test_the_keys_to_delete_for_an_unused_projection_are_only_its_own(make, engine, redis_client):
    await count_once(make(2), engine, 1)
    own = set(redis_client.keys("*:projection:count:1"))
    for other in ("staging:{room:0}", "zzol:{rooms:0}"):
        redis_client.hset(f"{other}:projection:count:1", "state:A", "1")
    relay = make(2)
    record(relay, engine)
    relay.run_once()
    with pytest.raises(ReshardError, match="delete its keys") as raised:
        await asyncio.to_thread(relay.reshard, "room", 4, timeout=0.01)
    pattern = re.search(r"delete its keys \((.*?)\)", str(raised.value))[1]
    assert set(redis_client.keys(pattern)) == own


def test_a_consumer_whose_commits_were_lost_must_rewind_first(make, engine, redis_client):
    """Redis shows the events as acknowledged, and the new shards would keep no trace of the lost commits."""
    relay = make()
    handled = []

    def consume(count):
        consumer = make()
        consumer.consumer("billing", stream="room")(lambda session, event: handled.append(event.sequence))
        with consumer:
            wait_until(lambda: len(handled) == count and not redis_client.xpending(KEY, "billing")["pending"])

    record(relay, engine)
    relay.run_once()
    consume(1)
    # Restore a backup from before the consumer's first start.
    execute(engine, "DELETE FROM zzol_inbox_checkpoint")
    execute(engine, "DELETE FROM zzol_inbox_event")
    with pytest.raises(ReshardError, match=r"lost commits of the consumer billing.*were not changed"):
        relay.reshard("room", 2, timeout=0.01)
    consume(2)
    assert relay.reshard("room", 2)


def test_it_refuses_while_the_redis_clock_is_behind_the_newest_entry(make, redis_client):
    relay = make()
    now, _ = redis_client.time()
    redis_client.xadd(KEY, {"subject": "room:1"}, id=f"{(now + 3600) * 1000}-1")
    with pytest.raises(ReshardError, match=r"Redis clock is behind.*wait 3,[56]\d\d seconds"):
        relay.reshard("room", 2)
    assert not relay.reshard("room", 1)


def test_an_entry_that_is_trimmed_during_the_wait_leaves_no_gap(make, redis_client, monkeypatch):
    def add(number):
        added = redis_client.xadd(KEY, {"subject": "room:1", "number": number})
        wait_until(lambda: redis_client.time() >= divmod((entry_order(added)[0] + 2) * 1000, 1_000_000))

    def add_and_wait():
        add(2)
        raise drafts._NotYetError("a consumer is behind")

    def trim_and_add():
        redis_client.xtrim(KEY, maxlen=0, approximate=False)
        add(3)

    steps = [add_and_wait, trim_and_add]
    monkeypatch.setattr(drafts.Drafts, "_check_consumers", lambda *_: steps and steps.pop(0)())
    add(1)
    assert make().reshard("room", 2)
    moved = [fields["number"] for key in stream_keys("zzol", "room", 2) for _, fields in redis_client.xrange(key)]
    assert moved == ["1", "2", "3"]
