"""``status``, ``check`` and the dashboard name the settings on which processes disagree."""

import dataclasses

import pytest

from tests.support.cli import run_cli
from tests.support.databases import ON_ONE_DATABASE
from tests.support.diagnosis import WELL, findings, instance, overview
from tests.support.outbox import execute
from tests.support.waiting import until
from zzol_relay import Settings, Stream
from zzol_relay.app.internals import process_of
from zzol_relay.base.config.settings import SECRETS
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.effective_settings.rules import explicit_values
from zzol_relay.base.effective_settings.sql import read_effective_settings
from zzol_relay.base.redis.info import GroupLag
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.targets import Handler
from zzol_relay.hub import Rules
from zzol_relay.operations.compared_settings import reported_settings
from zzol_relay.operations.diagnosis.disagreements import deployment_settings
from zzol_relay.operations.redis.diagnostics import RedisState, ShardInfo

DAY = 86400.0
ROOM = Stream(name="room")
GROUPS = Stream(name="room", groups=True)
PER_USER = "streams.room.per_user"


def process(name, *streams, role="worker", consumer=None, per_user=None, **given):
    settings = Settings(**given)
    consumers = (
        []
        if consumer is None
        else [Consumer(name="mail", stream=GROUPS, target=Handler(lambda s, e: None), **consumer)]
    )
    return instance(
        name,
        role,
        named=explicit_values(settings, streams),
        settings=reported_settings(settings, streams, consumers, polls="worker" in role),
        interval=settings.heartbeat_interval,
        declared={"consumers": {each.name: {"stream": "room"} for each in consumers}},
        per_user={} if per_user is None else {"room": [per_user]},
    )


def names(*instances, **changes):
    found = findings(instances=instances, **changes)
    assert {each.level for each in found} <= {"warning"}
    return [each.name for each in found]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (process("a", GROUPS, retention="30d", on_dead_letter="block", consumer={}), process("b", ROOM), []),
        (process("a", role="app", max_attempts=3, poller_delay=5, database_pool=9), process("b"), []),
        (process("a", Stream(name="room", keep="7d", retention=0)), process("b", ROOM), []),
        (process("a", restore="manual"), process("b"), ["setting:restore"]),
        (process("a", role="app", dedup_window=900), process("b"), ["setting:dedup_window"]),
        (process("a", retention="30d"), process("b", retention="2d"), ["setting:retention"]),
        (process("a", Stream(name="room", keep="9s")), process("b", Stream(name="room", keep=0)),
         ["setting:streams.room.keep"]),
        (process("a", consumer={"on_gap": "wait"}), process("b", consumer={}), ["setting:consumers.mail.on_gap"]),
        (process("a", consumer={"types": frozenset("x")}), process("b", consumer={}), ["setting:consumers.mail.types"]),
        (process("a", per_user="hands"), process("b", per_user=""), [f"setting:{PER_USER}"]),
        (process("a", per_user="hands"), process("b", ROOM), []),
        (process("a", inbox_retention="20s"), process("b", role="app", heartbeat_interval=60),
         ["contradiction:inbox_retention"]),
        (process("a", claim_lease=400), process("b", role="app", poller_delay=300), ["contradiction:dedup_window"]),
    ],
)  # fmt: skip
def test_two_processes(first, second, expected):
    assert names(first, second) == expected


def test_a_heartbeat_has_no_secret():
    settings = Settings(
        **dict.fromkeys(SECRETS, "hush" * 9), source="https://me:hush@shop", redis_url="redis://:hush@a"
    )
    assert "hush" not in str(reported_settings(settings, [], [], polls=True))


def test_a_group_that_nobody_declares_is_named_once_it_is_behind():
    def found(behind, *streams, consumer=None, **changes):
        shard = ShardInfo("zzol:{room:0}", 9, "9-0", (GroupLag("mail", 1, 0, 7, behind),))
        redis = RedisState("7.0", 1, 0, "noeviction", (shard,))
        return names(process("a", *streams, consumer=consumer), redis=redis, **changes)

    assert found(1.0, ROOM) == []
    assert "group:mail" in found(301.0, ROOM)
    assert found(31.0, Stream(name="room", retention="5s", groups=True)) == ["group:mail"]
    assert found(301.0, Stream(name="room", retention=0)) == ["lag:mail"]
    assert found(301.0, GROUPS, consumer={}) == ["lag:mail"]
    assert found(301.0, ROOM, unattended={"mail": 40.0}) == ["no-consumer:mail", "lag:mail"]


def test_reports_use_the_values_of_the_deployment():
    stored = {"retention": 30 * DAY, "on_dead_letter": "block"}
    sample = dataclasses.replace(WELL, instances=(process("a", inbox_retention="2h"),), stored=stored)
    holding = deployment_settings(sample, Settings(retention="90d"))
    assert (holding.retention, holding.inbox_retention, holding.on_dead_letter) == (30 * DAY, 7200, "block")
    blocked = findings(instances=sample.instances, stored=stored, overview=overview(blocked=1))
    assert [each.name for each in blocked] == ["blocked"]


@pytest.mark.release
@ON_ONE_DATABASE
def test_status_and_check_name_both_values_and_both_processes(make_relay, engine, database_url):
    run_cli("migrate", ZZOL_DATABASE_URL=database_url)
    app = make_relay(engine, [ROOM], name="app", max_attempts=3)
    app.beat()
    make_relay(engine, [], name="worker", max_attempts=10).beat()
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": app.settings.redis_url}
    expected = "Processes disagree about max_attempts: 3 in app; 10 in worker."
    assert expected in run_cli("status", "--health", **env).out
    line = run_cli("check", "--json", **env).line("settings")
    assert (line["verdict"], line["found"]) == ("warn", expected)


@pytest.mark.release
@ON_ONE_DATABASE
async def test_the_deployment_remembers_per_user(relay_tables, make_relay, engine, database, caplog):
    def start(name):
        relay = make_relay(engine, [ROOM], name=name, heartbeat_interval=0.1)
        relay.beat()
        return relay

    def hub(relay, field):
        return relay.hub("room", tokens=None, rules={"room": Rules(per_user=field)})

    def pass_ten_minutes(*relays):
        execute(engine, "UPDATE zzol_relay_instance SET started_at = started_at - INTERVAL 10 MINUTE")
        for relay in relays:
            process_of(relay).deployment.settings_sync.sync(with_redis=False)
        return read_effective_settings(database, Settings()).stored.get(PER_USER)

    def mismatches():
        return [each.per_user for each in caplog.records if "lacks the deployment's rule" in each.getMessage()]

    def problems(relay):
        relay.beat()
        return [each.problem for each in relay.diagnose() if each.name == f"setting:{PER_USER}"]

    def no_heartbeat_shows_a_hub():
        """A hub that has ended counts until the next heartbeat of its process."""
        return not any(each.heartbeat.per_user for each in InstanceStore(database).all())

    first, second = start("first"), start("second")
    async with hub(second, None):
        await until(lambda: not process_of(second).deployment.settings_sync._unchecked)
    await until(no_heartbeat_shows_a_hub)
    async with hub(first, "hands"):
        first.beat()
        await until(lambda: pass_ten_minutes(first) == "hands")
        assert (mismatches(), problems(first)) == ([], [])
    await until(no_heartbeat_shows_a_hub)
    async with hub(second, None):
        await until(lambda: mismatches() == [""])
        assert pass_ten_minutes(second) == "hands"
        assert 'none in second; "hands" in the database' in problems(second)[0]
    assert problems(second) == []
    async with hub(second, "cards"):
        await until(lambda: mismatches() == ["", "cards"])
        second.beat()
        assert pass_ten_minutes(second, first) == "hands", "the first process still runs"
        first.stop()
        await until(lambda: pass_ten_minutes(second) == "cards")
        assert problems(second) == []
