"""Collects what a run leaves behind: rows, stream entries, and the logs of its processes."""

from __future__ import annotations

import contextlib
import itertools
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import cast

import redis
from sqlalchemy import Engine, text

from loadtest.chaos.shared import CONSUMED, HEARD
from loadtest.chaos.verdict import Entry, Evidence, Handled
from zzol_relay.streams.cluster import Servers
from zzol_relay.streams.keys import stream_keys

__all__ = ["collect", "count_actions", "find_in_logs", "read_entries", "read_outbox"]

_PAGE = 5_000


def collect(engine: Engine, redis_url: str, directory: Path, lossy: Sequence[tuple[float, float]]) -> Evidence:
    """Everything that the verdict needs. Redis may have lost what it acknowledged in the ``lossy`` periods."""
    with engine.connect() as connection:
        committed = connection.execute(text("SELECT event_id FROM chaos_committed")).scalars().all()
        handled = connection.execute(text("SELECT event_id, entry_id FROM chaos_handled ORDER BY id")).all()
        outcomes = connection.execute(text("SELECT event_id, outcome FROM zzol_inbox_event")).all()
        dead = connection.execute(text("SELECT event_id, last_error FROM zzol_inbox_dead_letter")).all()
    return Evidence(
        committed={_id(event_id) for event_id in committed},
        outbox=read_outbox(engine, "zzol_outbox_event"),
        entries=read_entries(redis_url, (*CONSUMED, *stream_keys("zzol", "echo", 1))),
        handled=Handled(
            reads=CONSUMED,
            events=[_id(event_id) for event_id, _ in handled],
            entry_ids={_id(event_id): entry_id for event_id, entry_id in handled},
            outcomes={_id(event_id): outcome for event_id, outcome in outcomes},
            dead={_id(event_id): error for event_id, error in dead},
        ),
        direct=[_sent(log) for log in sorted(directory.glob("*.actions"))],
        heard=[(words[1], words[2]) for words in map(str.split, (directory / HEARD).read_text().split("\n")[:-1])],
        lossy=lossy,
        acknowledged_as=_entry_ids(directory),
    )


def read_outbox(engine: Engine, outbox: str) -> dict[str, str]:
    """The status of each row of the table ``outbox`` by event id, with some details if it is not published."""
    statement = text(
        "SELECT event_id, IF(status = 'PUBLISHED', status, CONCAT(status, ', ', retry_count, ' retries, due in ',"
        f" TIMESTAMPDIFF(SECOND, UTC_TIMESTAMP(6), due_at), ' s')) FROM {outbox}"
    )
    with engine.connect() as connection:
        return {_id(event_id): status for event_id, status in connection.execute(statement)}


def read_entries(redis_url: str, keys: Iterable[str]) -> list[Entry]:
    """All entries of these streams, one stream after the other."""
    with contextlib.closing(Servers(redis_url, timeout=30)) as servers:
        return list(itertools.chain.from_iterable(_entries(servers.of(key), key) for key in keys))


def count_actions(directory: Path) -> Counter[str]:
    """How often the producers did what."""
    did: Counter[str] = Counter()
    for log in directory.glob("*.actions"):
        for line in log.read_text().splitlines():
            what, _, about = line.partition(" ")[2].partition(": ")
            did[what] += 1
            if what == "transaction committed":
                did["deadlock caught, then committed"] += "error 1213" in about
                did["deadlock hidden, then committed"] += "caught a deadlock" in about
    del did["entry"]
    return did


def find_in_logs(directory: Path, event_id: str, most: int = 8) -> list[str]:
    """The lines about an event in all logs."""
    return [
        f"{file.stem}: {line}"
        for file in (*sorted(directory.glob("*.actions")), *sorted(directory.glob("*.log")))
        for line in file.read_text(errors="replace").splitlines()
        if event_id in line
    ][:most]


def _sent(log: Path) -> list[tuple[str, str]]:
    """The direct events of a process and their outcomes, in the order of sending."""
    found: dict[str, str] = {}
    for line in log.read_text().splitlines():
        what, _, event_id = line.partition(" ")[2].partition(": ")
        if what.startswith("direct "):
            found[event_id] = what.removeprefix("direct ")
    return list(found.items())


def _entry_ids(directory: Path) -> dict[str, str]:
    """The entry id that Redis gave each direct event."""
    lines = (line for log in directory.glob("*.actions") for line in log.read_text().splitlines())
    return {words[2]: words[3] for words in map(str.split, lines) if words[1] == "entry:"}


def _entries(client: redis.Redis, key: str) -> Iterator[Entry]:
    start = "-"
    while page := cast(list[tuple[str, dict[str, str]]], client.xrange(key, start, "+", count=_PAGE)):
        for entry_id, fields in page:
            sequence = int(fields["sequence"]) if "sequence" in fields else None
            yield Entry(key, entry_id, fields["id"], fields["subject"], sequence, "restored" in fields)
        start = f"({page[-1][0]}"


def _id(event_id: bytes) -> str:
    return str(uuid.UUID(bytes=bytes(event_id)))
