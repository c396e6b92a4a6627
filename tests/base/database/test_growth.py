"""Periodic jobs and operators' commands read no more rows in a large database than in a small one.

What grows here is the history, and the timers that are not due. ``test_plans.py`` has backlogs and many dead letters.
"""

import functools

import pytest
import typer.main
from sqlalchemy import text

from tests.support.cli import run_cli
from tests.support.databases import ON_MARIADB_11_TOO, TABLES
from tests.support.outbox import KEY, column, execute, make_dead, record
from tests.support.rows import COUNTERS, numbers
from zzol_relay import Stream
from zzol_relay.base.background.scheduler import LoopScheduler
from zzol_relay.cli.program import app
from zzol_relay.outbox.outbox import Outbox

pytestmark = [pytest.mark.extended, pytest.mark.timeout(180), ON_MARIADB_11_TOO, pytest.mark.locks_and_plans]

SMALL, LARGE = 2_000, 8_000
"""Rows in each table."""
TOLERANCE = (LARGE - SMALL) // 20

MAY_GROW = {
    # No index has the time at which an undone event or a consumer's dead letter was dealt with.
    "job cleanup": 2,
    "job overdue-cleanup": 2,
    "cleanup": 2,
    # No index of the outbox has types or correlation ids.
    "find --correlation none": 1,
    # It also searches the newest 50,000 consumer dead letters by type, and the scheduled events.
    "find none": 2,
    # It searches the newest 10,000 entries of the audit log.
    "find {event}": 1,
}
"""How many tables each of these may scan."""

COMMANDS = (
    "sql-api install --stream room", "check", "status", "status --health", "settings", "migrate", "migrate --check",
    "find {event}", "find --channel room:7", "find --correlation none", "find none",
    "pause consumer c0 --reason test --force", "resume consumer c0", "recover", "cleanup",
    "retries list", "retries errors", "retries now --all --yes",
    "retries discard --all --consumer c0 --yes",
    "dead-letters list", "dead-letters list --count", "dead-letters errors", "dead-letters show {event}",
    "dead-letters list --consumers", "dead-letters errors --consumers", "dead-letters audit",
    "dead-letters replay --all --outbox --channel room:replayed --yes", "dead-letters discard --all --outbox --yes",
    "dead-letters replay --all --consumer c0 --yes", "dead-letters stop --all --consumer c0",
    "dead-letters discard --all --consumer c1 --yes",
    "undone list", "undone show {undone}", "undone export", "undone discard --all --yes",
    "republish --since 1m --yes", "dismiss-loss --yes", "forget-per-user room", "reshard chat {shards}",
    "recurring list", "recurring retire room:7 none", "database-restored",
    "blocks add eve", "blocks list", "blocks lift eve",
)  # fmt: skip
EXIT_WITH_1 = {
    "status --health", "find --correlation none", "find none", "dismiss-loss --yes", "forget-per-user room",
    "recurring retire room:7 none",
}  # fmt: skip
"""They find dead letters, or nothing."""
NOT_MEASURED = {"init", "schema", "loadtest", "worker", "serve", "dashboard"}
"""They read no tables, or run until they are stopped."""

EARLIER = "UTC_TIMESTAMP(6) - INTERVAL 12 HOUR + INTERVAL n SECOND"
VALUES = {
    "event_id": "UNHEX(LPAD(HEX(n), 32, '0'))", "stream_key": f"'{KEY}'", "channel": "CONCAT('room:', n)",
    "consumer": "CONCAT('c', n MOD 2)", "entry_id": "CONCAT(n, '-0')", "stream_entry_id": "CONCAT(n, '-0')",
    "sequence": "1", "fields": "x'80'", "detail": "'{}'", "attempt_times": "''", "published_by": "'poller'",
    "outcome": "'applied'", "replays": "0", "retry_count": "0", "claim_token": "''", "action": "'cancel'",
}  # fmt: skip


def insert(engine, table, span, **given):
    """Add a row for each number ``n`` in ``span``. The values are SQL."""
    required = [each.name for each in table.c if not each.nullable and each.name != "id"]
    values = {name: EARLIER if name.split("_")[-1] == "at" else "1" for name in required}
    values |= {name: value for name, value in VALUES.items() if name in table.c} | given
    selected = ", ".join(values.values())
    execute(engine, f"INSERT INTO {table.name} ({', '.join(values)}) SELECT {selected} FROM {numbers(span)}")


def add_history(engine, span):
    insert(engine, TABLES.outbox, span, status="'PUBLISHED'")
    insert(engine, TABLES.scheduled, span, ended_at=EARLIER)
    other_id = "UNHEX(LPAD(HEX(n), 32, 'F0000000'))"
    insert(engine, TABLES.scheduled, span, event_id=other_id, due_at=f"{EARLIER} + INTERVAL 9 DAY")
    insert(engine, TABLES.undone, span, status="'DISCARDED'")
    insert(engine, TABLES.inbox_dead_letter, span, status="'DONE'")
    insert(engine, TABLES.failure, span, status="'ENDED'")
    for table in (TABLES.channel, TABLES.inbox, TABLES.checkpoint, TABLES.audit):
        insert(engine, table, span)
    for name in TABLES.metadata.tables:
        column(engine, f"ANALYZE TABLE {name}")
        # MariaDB reads the statistics of a table when it first uses it, and counts those rows too.
        column(engine, f"SELECT * FROM {name} LIMIT 1")


def add_open_work(engine, relay, span):
    """A few rows for the jobs and commands to change. Returns the ids that commands need."""
    record(relay, engine, "replayed")
    (dead,) = record(relay, engine, "discarded")
    make_dead(engine, "status = 'PENDING'")
    record(relay, engine, "sent", 3)
    insert(engine, TABLES.scheduled, span, due_at=EARLIER)
    insert(engine, TABLES.undone, span, status="'UNDONE'")
    insert(engine, TABLES.inbox_dead_letter, span, status="'DEAD_LETTER'")
    insert(engine, TABLES.failure, span, status="'RETRYING'", last_at="UTC_TIMESTAMP()", next_at="UTC_TIMESTAMP()")
    (undone,) = column(engine, "SELECT MAX(id) FROM zzol_outbox_undone")
    return {"event": dead.event_id, "undone": undone}


def rows_read_by_server(engine, action):
    def total():
        with engine.connect() as connection:
            status = text("SHOW GLOBAL STATUS WHERE Variable_name IN :names").bindparams(names=COUNTERS)
            return sum(int(value) for _, value in connection.execute(status))

    before = total()
    action()
    return total() - before


@pytest.mark.release
def test_only_a_few_jobs_and_commands_read_more_in_a_larger_database(
    engine, database_url, redis_server, make_relay, monkeypatch
):
    # ``reshard`` waits for two heartbeats.
    env = {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url, "ZZOL_HEARTBEAT_INTERVAL": "0.2"}

    def run(command):
        answer = run_cli(*command.split(), **env)
        assert answer.code == int(command in EXIT_WITH_1), command

    def measure(size):
        ids = add_open_work(engine, relay, range(LARGE + size, LARGE + size + 4))
        read = {}
        for job in relay._process.scheduler._loops:
            # Otherwise a cleanup is not due.
            execute(engine, "UPDATE zzol_relay_duty SET last_run_at = NULL WHERE name = 'cleanup'")
            read[f"job {job.name}"] = rows_read_by_server(engine, job.run)
        sent = column(engine, "SELECT DISTINCT status FROM zzol_outbox_event WHERE channel = 'room:sent'")
        assert sent == ["PUBLISHED"]
        for command in COMMANDS:
            if command.startswith("reshard"):
                # It would wait for the next heartbeat of the relay, whose jobs don't run.
                execute(engine, f"DELETE FROM {TABLES.instance.name}")
            filled = command.format(shards=2 if size == SMALL else 3, **ids)
            read[command] = rows_read_by_server(engine, functools.partial(run, filled))
        return read

    # The test runs each job itself, so that nothing else reads meanwhile.
    monkeypatch.setattr(LoopScheduler, "start", lambda self: None)
    monkeypatch.setattr(Outbox, "start", lambda self: None)
    monkeypatch.setattr(Outbox, "flush", lambda self, deadline: None)
    # ``status`` and ``check`` count up to 100,000 rows. Both sizes must be above that limit.
    monkeypatch.setattr("zzol_relay.operations.sql.statistics.CAP", SMALL // 2)
    # Likewise, ``reshard`` searches the newest 10,000 rows for other key prefixes.
    monkeypatch.setattr("zzol_relay.reshard.sql._NEWEST_ROWS", SMALL // 2)
    run("migrate")
    streams = [Stream(name="room", groups=True), Stream(name="chat")]
    # The scheduler never sees the poller succeed, so the relay would give up the poller lease after ``claim_lease``.
    relay = make_relay(engine, streams, mode="polling", poller_lease=600.0, claim_lease=300.0, heartbeat_interval=60.0)
    for job in relay._process.scheduler._loops:
        job.run()

    add_history(engine, range(SMALL))
    small = measure(SMALL)
    add_history(engine, range(SMALL, LARGE))
    large = measure(LARGE)

    growth = {name: large[name] - small[name] for name in small}
    scans = {name: round(rows / (LARGE - SMALL), 1) for name, rows in growth.items() if rows > TOLERANCE}
    assert scans == MAY_GROW


def test_each_command_is_measured():
    names = []
    for name, command in typer.main.get_command(app).commands.items():
        names += [f"{name} {each}" for each in getattr(command, "commands", ())] or [name]
    assert {name for name in names if not any(f"{each} ".startswith(f"{name} ") for each in COMMANDS)} == NOT_MEASURED
