"""Release 0.1 and this version work side by side, so that processes can be replaced one by one."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
import redis
from sqlalchemy import Engine, inspect, text

from tests.support.databases import ON_ONE_DATABASE
from tests.support.procedures import commit_one
from tests.support.processes import ROOT, Child
from tests.support.releases import link_dependencies, require_commit
from tests.support.streams import check_order, entries, outbox_rows, statuses
from tests.support.waiting import wait_until
from zzol_relay import Stream, migrate, sql_api
from zzol_relay.embedded import RedisServer

PEER = Path(__file__).with_name("release_peer.py")
RELEASED_COMMIT = Path(__file__).with_name("released_commit.txt").read_text().strip()

pytestmark = [pytest.mark.upgrades, pytest.mark.release, pytest.mark.timeout(240), ON_ONE_DATABASE]


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the package of release 0.1, built from its commit."""
    home = tmp_path_factory.mktemp("release")
    require_commit(RELEASED_COMMIT)
    source = subprocess.run(["git", "archive", RELEASED_COMMIT], cwd=ROOT, capture_output=True, check=True)
    (home / "source").mkdir()
    subprocess.run(["tar", "-x", "-C", home / "source"], input=source.stdout, check=True)
    # fmt: off
    subprocess.run(
        [sys.executable, "-m", "pip", "--isolated", "--disable-pip-version-check", "wheel", "--quiet", "--no-index",
         "--no-deps", "--no-build-isolation", "--wheel-dir", home, home / "source"],
        check=True,
    )
    # fmt: on
    (wheel,) = home.glob("*.whl")
    zipfile.ZipFile(wheel).extractall(home / "package")
    link_dependencies(home / "package")
    return home / "package"


@pytest.fixture
def start(
    released: Path, engine: Engine, own_redis: RedisServer, run_child: Callable[..., Child]
) -> Callable[[str], Child]:
    """Start a process with the version "old" or "new"."""
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE noted (reader CHAR(3), event CHAR(36), PRIMARY KEY (reader, event))"))

    def start(version: str) -> Child:
        package = released if version == "old" else ROOT
        url = engine.url.render_as_string(hide_password=False)
        child = run_child(PEER, version, DATABASE_URL=url, REDIS_URL=own_redis.url, PYTHONPATH=str(package))
        assert str(package) in child.wait_for_line("ready", 60)
        return child

    return start


def add_a_column_to_each_table(engine: Engine) -> None:
    """As the migration of a later version may do."""
    with engine.begin() as connection:
        for table in inspect(connection).get_table_names():
            if table.startswith("zzol_") and table != "zzol_alembic_version":
                connection.execute(text(f"ALTER TABLE {table} ADD COLUMN added_later VARCHAR(8)"))


@pytest.mark.parametrize("survivor", ["old", "new"])
def test_both_versions_share_events_across_a_migration(survivor, start, engine, own_redis):
    processes = {"old": start("old")}
    processes["old"].send("record 20")
    processes["old"].wait_for_line("done record")
    migrate(engine)
    add_a_column_to_each_table(engine)
    processes["new"] = start("new")
    for action in ("record", "publish"):
        for process in processes.values():
            process.send(f"{action} 50")
        for version, process in processes.items():
            process.wait_for_line(f"done {action}", count=2 if (version, action) == ("old", "record") else 1)

    # Both leave events in the database, and one of them sends them all.
    own_redis.pause()
    for process in processes.values():
        process.send("record 20")
    processes["old"].wait_for_line("done record", count=3)
    processes["new"].wait_for_line("done record", count=2)
    processes.pop("new" if survivor == "old" else "old").kill()
    sql_api.install(engine, [Stream(name="room", shards=2)])
    commit_one(engine.url, "room:1")
    own_redis.resume()

    # If the killed process had claimed rows, release 0.1 finds them only after claim_lease and recovery_interval.
    wait_until(lambda: statuses(engine) == {"PUBLISHED": 161}, timeout=90)
    with redis.Redis.from_url(own_redis.url, decode_responses=True) as client:
        found = entries(client, shards=2)
    check_order(found)
    recorded = {entry.event_id for entry in found if entry.type != "published"}
    assert len(recorded) == len(outbox_rows(engine)) == 161
    assert Counter(entry.data["by"] for entry in found if entry.type == "published") == {"old": 50, "new": 50}

    def handled(reader: str) -> set[str]:
        with engine.connect() as connection:
            query = text("SELECT event FROM noted WHERE reader = :reader")
            return set(connection.execute(query, {"reader": reader}).scalars())

    wait_until(lambda: handled(survivor) == {entry.event_id for entry in found}, timeout=30)
