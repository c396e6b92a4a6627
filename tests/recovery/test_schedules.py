"""A few fixed seeds of ``python -m loadtest schedules``, and the shortest schedule of each fault that was found."""

import dataclasses
from concurrent.futures import ThreadPoolExecutor

import pytest

from loadtest.harness.excuses import Excuse
from loadtest.schedules.plan import schedule_of
from loadtest.schedules.search import play, report, shrink
from loadtest.schedules.servers import start_servers
from loadtest.schedules.steps import (
    Backup,
    Failover,
    Freeze,
    Kill,
    Record,
    RedisFault,
    Restore,
    Round,
    Run,
    Schedule,
    Script,
    Start,
    Stop,
    StopAll,
    Thaw,
    Wait,
)
from loadtest.schedules.traps import at_each_request
from loadtest.schedules.world import World
from tests.support.selection import first_few
from zzol_relay.app.internals import process_of
from zzol_relay.base.effective_settings.sync import SettingsSync
from zzol_relay.outbox.sql.poller.claims import ClaimStore
from zzol_relay.recovery.losses.sql.verification import VerificationStore

SEEDS = (4, 6, 7, 9, 18, 22, 39, 56, 90, 97, 103, 231, 253, 309, 2788)
"""Together they have each kind of step, and need the main safeguards. Choose others if the plan changes."""
SENT = (Record("A", "room:A"), Run("A", "send"), Run("A", "mark"))
CHECK = (Run("W", "poller-lease"), Run("W", "loss-check"))
STRAY_WORKER = (Start("X", "worker", redis=1), Round(), Wait(9), Round())
IN_OTHER_REDIS = (
    *(Start("R", "reader", redis=1), Record("R", "room:D"), Run("R", "send"), Run("R", "mark")),
    *(Run("R", "read"), Wait(6), Run("R", "read")),
)
ROW_ID_USED_AGAIN = Schedule(
    (Record("A", "room:A"), Run("A", "send"), Failover(), Record("A", "room:A"), Run("A", "mark"))
)
FOUND = {
    "a marking hits a new row with the same id": ROW_ID_USED_AGAIN,
    "a scheduled event of another channel gets the id of one that was read": Schedule(
        (
            Record("A", "room:A", way="for 5 s later"),
            Wait(9),
            Run("W", "poller-lease"),
            Freeze("W", "scheduled", 2),
            Failover(),
            Record("A", "room:D", way="for 5 s later"),
            Wait(9),
            Thaw("W"),
            Record("A", "room:D", count=2),
        )
    ),
    "a worker with another Redis runs after a restore": Schedule((*SENT, Wait(31), Restore(), *STRAY_WORKER)),
    "a consumer begins while the other Redis is still current": Schedule(
        (Kill("R"), *SENT, Wait(31), Restore(), *STRAY_WORKER, Start("R", "reader"), Round()), readers=True
    ),
    "Redis returns with its memory of a scheduled event's undone entry": Schedule(
        (
            Record("A", "room:A", way="for 5 s later"),
            Backup(),
            *(Wait(9), Round(), Failover(), RedisFault(0, "is copied"), Round(), Round(), Round()),
            RedisFault(0, "comes back as its copy"),
        )
    ),
    "Redis returns with its memory of an entry that was replaced": Schedule(
        (
            *(*SENT, Failover(), Record("A", "room:A"), Record("W", "room:A"), Run("W", "send"), Run("W", "mark")),
            *(RedisFault(0, "is copied"), Wait(4), Round(), Round(), Wait(4), Round()),
            RedisFault(0, "comes back as its copy"),
        )
    ),
    "a consumer reads another Redis after a restore": Schedule(
        (*SENT, Backup(), Round(), Restore(), Wait(31), *IN_OTHER_REDIS), readers=True
    ),
    "a consumer's work is lost after it has come back from another Redis": Schedule(
        (
            *(Stop("R"), *SENT, StopAll(), *IN_OTHER_REDIS, StopAll(), Backup()),
            *(Start("W", "worker"), Start("R", "reader"), *(Wait(5), Round()) * 3, Failover()),
        ),
        readers=True,
    ),
    "a move back to a Redis whose entry the restored row has never learned": Schedule(
        (
            *(Record("A", "room:A"), Backup(), Run("A", "send"), Run("A", "mark"), Restore(), Wait(700)),
            *(*STRAY_WORKER, Record("X", "room:D"), Run("X", "send"), Run("X", "mark")),
        )
    ),
    "a move back to a Redis that has forgotten the sequences": Schedule(
        (StopAll(), *STRAY_WORKER, Wait(90_000), Round()), retention=604_800
    ),
    "an undone event is sent late, after the worker's restart": Schedule(
        (
            *(Record("A", "room:A"), Freeze("A", "send", 1), Failover(), *(Wait(2), Round()) * 2),
            *(Start("W", "worker"), Round(), Thaw("A")),
        ),
        readers=True,
    ),
    "an undone event is sent late, and the worker's next round comes much later": Schedule(
        (Record("A", "room:A"), Failover(), Run("W", "loss-check"), Run("A", "send"), Wait(200))
    ),
    "a new event slips in behind an undone one, which is trimmed before a worker looks": Schedule(
        (
            *(Record("W", "room:D"), Run("W", "send"), Failover(), Record("W", "room:D"), Record("A", "room:D")),
            *(Wait(700), Start("W", "worker")),
        ),
        retention=300,
    ),
    "a subscription begins between two events that have slipped in": Schedule(
        (
            *(*SENT, Failover(), Record("W", "room:A"), Record("A", "room:A"), Run("A", "send")),
            *(Start("R", "reader"), Record("A", "room:A"), Run("A", "send"), Run("R", "read")),
        ),
        readers=True,
    ),
    "a second failover interrupts the worker after it has listed, and a new event slips in": Schedule(
        (
            *(*SENT, Failover(), Wait(4), Run("W", "poller-lease"), Freeze("W", "loss-check", 7), Failover()),
            *(Thaw("W"), Record("A", "room:A"), Record("W", "room:A"), Run("W", "send")),
        )
    ),
    "a worker goes on with its search after a move": Schedule(
        (
            *(Stop("A"), Run("W", "poller-lease"), Freeze("W", "loss-check", 5), Wait(31), *STRAY_WORKER),
            *(Record("X", "room"), Run("X", "send"), Run("X", "mark"), *(Wait(5), Round()) * 2),
            *(Wait(700), Round(), Thaw("W")),
        ),
        ends_on=1,
    ),
    "a consumer trims what it needs again, before it notices that its work is lost": Schedule(
        (Record("A", "room:A"), Wait(70), Backup(), Round(), Failover(), Wait(700)),
        retention=300,
        readers=True,
    ),
    "Redis loses an expired event before the consumer notices that its work on it is lost": Schedule(
        (*SENT, Backup(), Wait(700), Round(), Failover(), Round(), RedisFault(0, "comes back empty")),
        retention=300,
        readers=True,
    ),
    "a consumer's bookmark is older than all entries, and Redis loses those": Schedule(
        (Failover(), Wait(250), RedisFault(0, "comes back empty")), retention=300, readers=True
    ),
    "a script asks for an endless retention during a move, after a long time without a worker": Schedule(
        (
            *(Wait(700), Start("W", "worker", redis=1), Start("A", "app", redis=1)),
            *(Freeze("W", "cleanup", 7), Script("endless retentions")),
        ),
        retention=300,
    ),
    "Redis loses an event without a key whose sender has died before marking it": Schedule(
        (Record("A", "room"), Run("A", "send"), Run("R", "read"), Kill("A"), RedisFault(0, "comes back empty")),
        readers=True,
    ),
    "a worker cannot look while Redis is down, and the undone event is trimmed afterwards": Schedule(
        (
            *(Record("W", "room:D"), Run("W", "send"), Failover(), RedisFault(0, "goes down")),
            *(Record("W", "room:A", 2, ending="leaves the transaction open"), Round(), Wait(700)),
        ),
        retention=300,
    ),
    "ten events of a channel are refused": Schedule((Record("A", "room:A", 10, "with poison"),)),
    "Redis loses only handled events, which have expired while no worker ran": Schedule(
        (StopAll(), Start("W", "worker", redis=1), Wait(700), Round()), retention=300, readers=True
    ),
}


@pytest.fixture(scope="module")
def servers():
    with start_servers() as started:
        yield started


def test_only_the_schedules_own_requests_advance_its_clock(servers, sqlite_engine, make_relay):
    """An earlier test's relay may still have a thread."""
    database = process_of(make_relay(sqlite_engine, start=False)).database
    with at_each_request(servers.clock), ThreadPoolExecutor(1) as stranger:
        before = servers.clock.milliseconds
        stranger.submit(database.run, "test", lambda connection: None).result()
        assert servers.clock.milliseconds == before
        database.run("test", lambda connection: None)
        assert servers.clock.milliseconds == before + 1


def play_then(servers, schedule, last_step):
    """Play the schedule, and call ``last_step`` with its world before the faults end."""
    end_faults = World.end_faults

    def step_and_end(world):
        last_step(world)
        end_faults(world)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(World, "end_faults", step_and_end)
        return play(servers, schedule)


@pytest.mark.parametrize("seed", first_few(SEEDS, 3))
def test_random_schedules_keep_every_promise(servers, seed):
    outcome = play(servers, schedule_of(seed))
    assert not outcome.findings, report(servers, seed, outcome)


@pytest.mark.extended
@pytest.mark.parametrize("_database_kind", ["mysql", "maria11"], indirect=True)
def test_the_other_servers_agree(database_url):
    with start_servers(database_url) as servers:
        for seed in SEEDS[:6]:
            outcome = play(servers, schedule_of(seed))
            assert not outcome.findings, f"seed {seed}: {outcome}"


@pytest.mark.extended
@pytest.mark.parametrize("name", FOUND)
def test_what_was_found(servers, name):
    outcome = play(servers, FOUND[name])
    assert not outcome.findings, f"{FOUND[name]}\n{outcome.state}"


@pytest.mark.extended
@pytest.mark.parametrize("channel", ["room:A", "room"])
def test_a_restart_of_redis_sends_nothing_again_although_it_forgets_at_once(servers, channel):
    shortest = {"poller_delay": 0.1, "claim_lease": 0.1, "dedup_window": 0.21, "sequence_ttl": 0.21}
    sent = (Record("A", channel), Run("A", "send"), Run("A", "mark"))
    trims_it = (Wait(4), Record("A", "room:D"), Run("A", "send"), Run("A", "mark"))
    outcome = play(servers, Schedule((*sent, *trims_it, RedisFault(0, "restarts")), retention=1, settings=shortest))
    assert (outcome.findings, outcome.excused) == ([], [])
    assert "1 trimmed" in outcome.state


@pytest.mark.extended
@pytest.mark.parametrize(("retention", "age"), [(43_200, 0), (300, 0), (600, 610)], ids=["long", "short", "expiring"])
def test_the_row_of_a_quiet_shard_is_not_written_in_each_round(servers, monkeypatch, retention, age):
    changes = []
    save = VerificationStore.save

    def count_and_save(store, old, new):
        changes.append(old.shards != new.shards)
        return save(store, old, new)

    def watch(world):
        with monkeypatch.context() as patch:
            patch.setattr(VerificationStore, "save", count_and_save)
            world.play((Wait(4), *CHECK) * 16)

    steps = (Wait(age // 2), *SENT, Wait(age // 2), Wait(2), *CHECK)
    assert play_then(servers, Schedule(steps, retention=retention), watch).findings == []
    assert len(changes) == 16
    assert sum(changes) == 1


@pytest.mark.extended
@pytest.mark.parametrize("checked_first", [False, True], ids=["trimmed, then checked", "checked, then trimmed"])
def test_a_repair_does_not_send_an_event_that_has_just_been_trimmed(servers, checked_first):
    """Redis has forgotten the event, and its stream has consumers. So only ``kept_from`` shows that it is not lost."""
    redis = servers.redises[0]

    def expire_and_fail(world):
        entry, newer = redis.history[1:]
        world.play((Wait(entry.added_at + 898 - servers.clock.now()), *CHECK, Wait(3)))
        world.play(CHECK if checked_first else ())
        assert redis.client.xtrim(entry.key, minid=newer.id, approximate=False) == 2
        world.play(() if checked_first else CHECK)
        world.play([RedisFault(0, "comes back empty")])

    keyless = (Record("A", "room"), Run("A", "send"), Run("A", "mark"))
    steps = (Wait(100), *keyless, Round(), Wait(20), *SENT, Round(), *(Wait(200), Round()) * 2)
    assert play_then(servers, Schedule(steps, retention=900, readers=True), expire_and_fail).findings == []
    assert [each.number for each in redis.all_entries].count(1) == 1


@pytest.mark.extended
def test_an_entry_that_is_deleted_by_hand_after_a_move_is_not_sent_again(servers):
    redis = servers.redises[1]

    def delete(world):
        _, entry = redis.history
        redis.client.xdel(entry.key, entry.id)

    moved = Schedule((StopAll(), *STRAY_WORKER, Round(), Record("X", "room:A"), Round(), Round(), Wait(700)), ends_on=1)
    outcome = play_then(servers, moved, delete)
    assert any("deleted by hand" in each.detail for each in outcome.findings)
    assert [each.number for each in redis.all_entries] == [0, 1]


@pytest.mark.extended
def test_a_lost_marking_repeats_an_event_without_a_key_if_no_worker_has_run_since(servers):
    checked = (Wait(2), Run("W", "poller-lease"), Run("W", "loss-check"))
    sent = (Record("A", "room"), Run("A", "send"), *checked, Backup(), Run("A", "mark"))
    outcome = play(servers, Schedule((*sent, Wait(700), Failover()), readers=True))
    assert outcome.findings == []
    assert Excuse.MARKING_LOST in {each.excuse for each in outcome.excused}


@pytest.mark.extended
def test_a_lost_marking_repeats_an_event_whose_sequence_an_earlier_failover_has_made_redis_forget(servers):
    before_it_is_noticed = (Record("W", "room:D"), Backup(), Run("W", "send"), Run("W", "mark"))
    late_poll = (Wait(700), Run("W", "poller-lease"), Run("W", "poller"))
    steps = (*SENT, Failover(), *before_it_is_noticed, Wait(4), Round(), Failover(), *late_poll)
    outcome = play(servers, Schedule(steps))
    assert outcome.findings == []
    assert Excuse.MARKING_LOST in {each.excuse for each in outcome.excused}


@pytest.mark.extended
def test_a_second_failover_that_loses_a_repair_repeats_the_event_only_in_the_stream(servers):
    undone = (Record("W", "room:D"), Run("W", "send"), Failover())
    slips_in = (Record("W", "room:D"), Record("A", "room:D"), Run("A", "send"), Run("A", "mark"))
    outcome = play(servers, Schedule((*undone, *slips_in, Backup(), Round(), Failover(), Wait(700)), readers=True))
    assert outcome.findings == []
    assert Excuse.REPLACED_AGAIN in {each.excuse for each in outcome.excused}


@pytest.mark.extended
def test_an_event_that_was_lost_and_has_expired_comes_late_if_the_database_loses_its_marking(servers):
    unmarked = (Record("A", "room:D"), Run("A", "send"), Wait(700), RedisFault(0, "comes back as its copy"))
    passed = (Record("W", "room:D"), Backup(), Run("A", "mark"), Round(), Round())
    outcome = play(servers, Schedule((*unmarked, *passed, Failover()), retention=300))
    assert outcome.findings == []
    assert Excuse.GIVEN_UP in {each.excuse for each in outcome.excused}


@pytest.mark.extended
def test_a_late_move_back_repeats_nothing(servers):
    sent = (Record("A", "room"), Run("A", "send"), Run("A", "mark"), Round())
    moved = (StopAll(), *STRAY_WORKER, Wait(700), Round())
    outcome = play(servers, Schedule((*sent, *moved), readers=True))
    assert (outcome.findings, outcome.excused) == ([], [])


@pytest.mark.extended
@pytest.mark.parametrize("readers", [False, True], ids=["no consumer", "consumer"])
@pytest.mark.parametrize("oldest_entry", ["before the move", "after the move back"])
def test_a_move_back_sends_the_events_whose_sequences_were_undone_and_trimmed(servers, oldest_entry, readers):
    """If the stream begins behind the ids that the other Redis has assigned, the events look trimmed."""
    other_channel = (Record("A", "room:D"), Run("A", "send"), Run("A", "mark"))
    undone = (Record("A", "room:A", 2), Round(), Round(), Wait(700), Round(), Wait(70), Round(), Failover())
    # The timeline catches up with the counter in the first Redis, so that counter shows no setback.
    moved = (Record("W", "room:A", 3), StopAll(), *STRAY_WORKER, *(Wait(1), Round()) * 4)
    if oldest_entry == "before the move":
        steps = (*undone, *other_channel, *moved)
    else:
        steps = (*undone, *moved, StopAll(), Start("A", "app"), Round(), *other_channel)
    outcome = play(servers, Schedule(steps, retention=300, readers=readers))
    assert outcome.findings == [], outcome.state
    assert [each for each in outcome.excused if each.number > 2] == [], "no event after the failover needs an excuse"


@pytest.mark.extended
def test_a_stray_worker_does_not_win_in_an_outage_of_a_redis_with_a_new_address(servers, monkeypatch):
    redis = servers.redises[0]
    start = World._start

    def start_with_new_address(world, name, role, number):
        if name == "N":
            monkeypatch.setattr(redis, "url", redis.url.replace("127.0.0.1", "localhost"))
        start(world, name, role, number)

    monkeypatch.setattr(World, "_start", start_with_new_address)
    deploy = (StopAll(), Start("N", "worker"), *(Wait(5), Round()) * 2)
    outage = (RedisFault(0, "goes down"), Start("N", "worker"), Start("X", "worker", redis=1), *(Wait(8), Round()) * 6)
    outcome = play(servers, Schedule((*deploy, *outage)))
    assert outcome.findings == []
    assert servers.redises[1].all_entries == []


@pytest.mark.extended
@pytest.mark.parametrize(("redis", "excuses"), [("is up", set()), ("goes down", {Excuse.UNKNOWN_SERVER})])
def test_the_events_of_a_short_lived_primary_are_listed_if_redis_could_be_told_of_it(servers, redis, excuses):
    reach_it = (RedisFault(0, redis), Run("A", "pauses"), RedisFault(0, "is up"))
    outcome = play(servers, Schedule((Failover(), *reach_it, *SENT, Failover())))
    assert outcome.findings == []
    assert {each.excuse for each in outcome.excused} == excuses


@pytest.mark.extended
def test_a_stray_worker_does_not_win_when_the_real_one_restarts_in_an_outage_of_its_redis(servers):
    outage = (RedisFault(0, "goes down"), Record("W", "room:A"), *(Wait(8), Round()) * 6)
    restart = (Stop("W"), Run("X", "heartbeat"), Start("W", "worker"), RedisFault(0, "is up"))
    outcome = play(servers, Schedule((Start("X", "worker", redis=1), *outage, *restart, *(Wait(8), Round()) * 2)))
    assert outcome.findings == []
    assert servers.redises[1].all_entries == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("wish", "has_readers", "kind"),
    [("short retentions", True, "not consumed"), ("endless retentions", False, "another retention in Redis")],
)
def test_a_script_does_no_harm_and_would_be_noticed(servers, monkeypatch, wish, has_readers, kind):
    schedule = Schedule((Stop("R"), *SENT, Wait(9), Script(wish)), readers=has_readers)
    assert not play(servers, schedule).findings

    def set_for_scripts(settings_sync, reading, trimmings):
        if settings_sync._own[1].process == "script":
            (stream,) = settings_sync._declared.values()
            servers.redises[0].client.hset("zzol:{room:0}:shard", "retention_ms", stream.trim_ms)

    async def fetch_nothing(*_):
        for ids in ():
            yield ids

    monkeypatch.setattr(SettingsSync, "_write_to_redis", set_for_scripts)
    # Otherwise the consumer would recover the trimmed events from the outbox.
    monkeypatch.setattr("zzol_relay.consumers.data_loss.fetcher.OutboxFetcher.search", fetch_nothing)
    assert kind in {each.kind for each in play(servers, schedule).findings}


@pytest.mark.release
def test_a_fault_is_found_and_its_schedule_is_shrunk(servers, monkeypatch):
    settle = ClaimStore.settle
    monkeypatch.setattr(ClaimStore, "settle", lambda *args, **options: settle(*args[:4], **options))
    longer = dataclasses.replace(ROW_ID_USED_AGAIN, steps=(Backup(), *ROW_ID_USED_AGAIN.steps))
    shortest = shrink(servers, longer, "marked, but not sent")
    assert Backup() not in shortest.steps
    assert "the database dies, and its copy takes over" in str(shortest)
