"""A release stores one of everything. This version migrates, reads it all, and finishes the work.

The previous release keeps running meanwhile.
"""

import asyncio
from pathlib import Path

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.hub import Peer
from tests.support.outbox import column, execute
from tests.support.procedures import commit_one
from tests.support.releases import COMMITS, COMPATIBLE, ROOT, check_out
from tests.support.streams import check_order, entries, statuses
from tests.support.waiting import wait_until
from tests.upgrades.versions import Version
from zzol_relay import DeadLetterFilter, Stream, __version__, sql_api
from zzol_relay.migrations import pending_revisions

STREAMS = [Stream(name="order", groups=True), Stream(name="mail"), Stream(name="room", shards=2)]
OLDEST = "05d6208"
"""The upgrade from this release runs all the SQL that the others run, so it is the one that MySQL repeats."""

pytestmark = [pytest.mark.upgrades, pytest.mark.timeout(300)]


@pytest.fixture(scope="module", params=COMMITS)
def released(request, tmp_path_factory):
    code = tmp_path_factory.mktemp("release")
    check_out(request.param, code)
    return code


def as_in(old, new):
    """``new`` without the fields that ``old`` does not know."""
    if isinstance(old, dict) and isinstance(new, dict):
        return {name: as_in(old[name], value) for name, value in new.items() if name in old}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return [as_in(*pair) for pair in zip(old, new, strict=True)]
    return new


@pytest.fixture
def versions(released, engine, redis_server, run_child):
    """The release and this version. The release has stored everything."""
    execute(engine, "CREATE TABLE billed (id INT PRIMARY KEY AUTO_INCREMENT, what VARCHAR(32))")
    servers = {"DATABASE_URL": engine.url.render_as_string(hide_password=False), "ZZOL_REDIS_URL": redis_server.url}
    old, new = (
        Version(run_child(Path(__file__).with_name("upgrade_peer.py"), name, PYTHONPATH=str(code), **servers), code)
        for name, code in (("old", released), ("new", ROOT))
    )
    old("store")
    return old, new


@pytest.mark.parametrize("released", COMPATIBLE, indirect=True)
def test_everything_is_read_and_finished_beside_a_recent_release(versions, engine, make_relay, redis_client):
    old, new = versions
    entry, first = old("repeat")
    stored = _check_reading(old, new, engine)
    assert old("report") == stored
    assert (first, new("repeat")) == (True, [entry, False])
    operator = make_relay(engine, STREAMS, start=False, worker=False, redis_timeout=10)
    _check_projections_and_clients(old, new, operator)
    _check_finishing({"new": new, "old": old}, stored, operator, engine, redis_client)


@pytest.mark.parametrize(
    ("_database_kind", "released"),
    [
        ("mariadb", OLDEST),
        ("mysql", OLDEST),
        *(
            pytest.param("mariadb", each, marks=pytest.mark.release)
            for each in COMMITS[: COMMITS.index(COMPATIBLE[0])]
            if each != OLDEST
        ),
    ],
    indirect=True,
)
def test_everything_is_read_and_finished_after_an_older_release_has_stopped(versions, engine, make_relay, redis_client):
    old, new = versions
    position = {}
    old("tap")
    assert old("project") == {"A": ["old: old"], "B": ["old: once"]}
    assert not asyncio.run(_visit(old("hub"), position))
    entry, first = old("repeat")
    old("stop")
    stored = _check_reading(old, new, engine)
    _check_refusal(new, engine)
    assert (first, new("repeat")) == (True, [entry, False])

    new("tap")
    assert new("project") == {"A": ["old: old", "new: new"], "B": ["old: once"]}
    assert asyncio.run(_visit(new("hub"), position, "new"))
    operator = make_relay(engine, STREAMS, start=False, worker=False, redis_timeout=10)
    _check_finishing({"new": new}, stored, operator, engine, redis_client)


def _check_reading(old, new, engine):
    """Migrate, and check that this version reports what the release did. Return that report."""
    stored = old("report")
    assert statuses(engine) == {"PENDING": 4, "IN_PROGRESS": 1, "PUBLISHED": 5, "DEAD_LETTER": 1, "DISCARDED": 1}
    assert len(stored["rows"]) == 12
    assert all(stored.values()), stored
    assert {each["channel"] for each in stored["retries"]} == {"order:failing", "order:refused"}

    new("upgrade")
    assert not pending_revisions(engine)
    assert as_in(stored, new("report")) == stored
    return stored


def _check_refusal(new, engine):
    """The release has left a heartbeat, as a killed process does. One from before 2.0 has to expire first."""
    execute(engine, "UPDATE zzol_relay_instance SET beat_at = UTC_TIMESTAMP()")
    # Releases before 1.0 report the version of the installed package, which is this one.
    execute(engine, "UPDATE zzol_relay_instance SET version = '0.2.0.dev0' WHERE version = :own", own=__version__)
    if set(column(engine, "SELECT version FROM zzol_relay_instance")) == {"2.0.0"}:
        assert new("start") == ""
        return
    assert "older than 2.0: old (" in new("start")
    execute(engine, "UPDATE zzol_relay_instance SET beat_at = UTC_TIMESTAMP() - INTERVAL 1 HOUR")
    assert new("start") == ""


def _check_finishing(versions, stored, operator, engine, redis_client):
    assert {"dead-letters", "retries"} <= {finding.name for finding in operator.diagnose()}

    # The procedures of the release work until they are replaced.
    commit_one(engine.url, "order:sql", '"called after the migration"')
    sql_api.install(engine, STREAMS)
    assert not sql_api.problems(engine, STREAMS)
    commit_one(engine.url, "order:sql", '"called the new procedure"')

    # The causes are fixed, and time passes.
    redis_client.delete(*redis_client.scan_iter(_type="list"))
    execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP() WHERE status = 'IN_PROGRESS'")
    execute(engine, "UPDATE zzol_outbox_scheduled SET due_at = UTC_TIMESTAMP() WHERE due_at IS NOT NULL")
    operator.retries.retry(DeadLetterFilter())
    operator.dead_letters.replay(DeadLetterFilter())
    operator.consumer_dead_letters.replay(DeadLetterFilter())
    operator.pauses.resume("stream", "mail")
    for version in versions.values():
        version("work")

    shared = [f"{name} {number}" for name in versions for number in range(10)]
    expected = [
        "applied", "pending", "failed", "failing", "refused", "dead", "behind dead", "claimed", "scheduled", "called",
        "called for later", "called after the migration", "called the new procedure", *shared,
    ]  # fmt: skip
    wait_until(lambda: set(column(engine, "SELECT what FROM billed")) >= set(expected), 60)
    wait_until(lambda: statuses(engine).keys() == {"PUBLISHED", "DISCARDED"}, 60)
    for version in versions.values():
        assert as_in(stored, version("report"))["dead letters"] == []
        version("stop")
    billed = column(engine, "SELECT what FROM billed ORDER BY id")
    assert sorted(billed) == sorted(expected)
    assert [each for each in billed if each in shared] == shared
    check_order(entries(redis_client, "order"))
    assert sorted(each.data for each in entries(redis_client, "order")) == sorted([*expected, "rejected"])
    assert [each.data for each in entries(redis_client, "mail")] == ["paused"]


@ON_ONE_DATABASE
@pytest.mark.parametrize("released", ["a060b0e"], indirect=True)
def test_everything_of_release_0_1_is_read_and_finished(versions, engine, make_relay, redis_client):
    old, new = versions
    stored = old("report")
    assert statuses(engine) == {"PENDING": 2, "IN_PROGRESS": 1, "PUBLISHED": 5, "DEAD_LETTER": 1, "DISCARDED": 1}
    assert {name for name, found in stored.items() if not found} == {"retries", "pauses"}
    entry, first = old("repeat")
    assert first
    old("stop")

    new("upgrade")
    # Release 0.1 does not list what waits for another attempt.
    assert as_in(stored, new("report")) | {"retries": []} == stored
    _check_refusal(new, engine)
    assert new("repeat") == [entry, False]
    assert new("project") == {"B": ["new: once"]}

    redis_client.delete(*redis_client.scan_iter(_type="list"))
    execute(engine, "UPDATE zzol_outbox_event SET due_at = UTC_TIMESTAMP() WHERE status IN ('IN_PROGRESS', 'PENDING')")
    operator = make_relay(engine, STREAMS, start=False, worker=False, redis_timeout=10)
    operator.dead_letters.replay(DeadLetterFilter())
    operator.consumer_dead_letters.replay(DeadLetterFilter())
    new("work")
    expected = ["applied", "pending", "failed", "failing", "refused", "dead", "behind dead", "claimed"]
    expected += [f"new {number}" for number in range(10)]
    wait_until(lambda: set(column(engine, "SELECT what FROM billed")) >= set(expected), 60)
    wait_until(lambda: statuses(engine).keys() == {"PUBLISHED", "DISCARDED"}, 60)
    new("stop")
    assert sorted(column(engine, "SELECT what FROM billed")) == sorted(expected)
    check_order(entries(redis_client, "order"))
    assert sorted(each.data for each in entries(redis_client, "order")) == sorted([*expected, "rejected"])


async def _visit(port, positions, *missed):
    peer = await Peer.open(f"ws://127.0.0.1:{port}/")
    peer.positions = positions
    await peer.ask("connect")
    result = await peer.subscribe_retrying("A")
    await peer.has(*missed)
    await peer.cut()
    return result.get("recovered", False)


def _check_projections_and_clients(old, new, relay):
    """Each version goes on from the snapshots of the other, and from the position that it gave to a client."""
    position = {}
    relay.publish_sync("room:A", "t", 1)
    ports = {version: version("hub") for version in (old, new)}
    assert old("project") == {"A": ["old: 1"], "B": ["old: once"]}
    assert not asyncio.run(_visit(ports[old], position))
    relay.publish_sync("room:A", "t", 2)
    assert new("project") == {"A": ["old: 1", "new: 2"], "B": ["old: once"]}
    assert asyncio.run(_visit(ports[new], position, 2))
    relay.publish_sync("room:A", "t", 3)
    assert old("project") == {"A": ["old: 1", "new: 2", "old: 3"], "B": ["old: once"]}
    assert asyncio.run(_visit(ports[old], position, 3))
