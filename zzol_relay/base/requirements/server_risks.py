"""Detects when a working database is at risk of losing commits, mixing up channels or refusing connections.

This module does no I/O.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RiskFacts:
    """Server variables and status. Values that the server doesn't expose keep defaults that trigger no warning."""

    database: str = ""
    """The database with the relay's tables."""
    logged_databases: tuple[str, ...] = ()
    """``binlog-do-db``."""
    unlogged_databases: tuple[str, ...] = ()
    """``binlog-ignore-db``."""
    semi_sync: str = ""
    """The term in the server's semi-synchronous replication variables ("source" or "master"), or "" if it's off."""
    wait_point: str = ""
    semi_sync_gave_up: bool = False
    max_connections: int = 0
    peak_connections: int = 0
    """The highest number of simultaneous connections since the server started."""
    non_binary_columns: Mapping[str, Sequence[str]] = dataclasses.field(default_factory=dict)
    """The columns that have lost their binary collation, keyed by table."""


class Risk(NamedTuple):
    name: str
    found: str
    fix: str


def risks_of(facts: RiskFacts) -> Iterator[Risk]:
    yield from _log_filters(facts)
    yield from _replication(facts)
    yield from _connections(facts)
    yield from _collation(facts)


def _log_filters(facts: RiskFacts) -> Iterator[Risk]:
    if facts.logged_databases:
        # With binlog-do-db set, the server ignores binlog-ignore-db. Case sensitivity depends on the server's platform.
        is_logged = facts.database.lower() in (name.lower() for name in facts.logged_databases)
        cure = "add a binlog-do-db option for this database"
    else:
        is_logged = facts.database not in facts.unlogged_databases
        cure = "remove the binlog-ignore-db option for this database"
    if facts.database and not is_logged:
        found = f"the binary log excludes database {facts.database}, which contains the relay's tables"
        yield Risk(
            "log filters",
            found,
            f"{cure}, and copy the database to the replicas; otherwise, a failover loses its events",
        )


def _replication(facts: RiskFacts) -> Iterator[Risk]:
    if not facts.semi_sync:
        return
    harm = "a failover can lose a commit whose events were already published"
    if facts.semi_sync_gave_up:
        found = "semi-synchronous replication is enabled, but the server isn't currently waiting for any replica"
        yield Risk("replication", found, f"bring a semi-synchronous replica back online; until then, {harm}")
    elif facts.wait_point == "AFTER_COMMIT":
        found = (
            "the semi-synchronous wait point is AFTER_COMMIT, so a worker can see an event before any replica has it"
        )
        yield Risk(
            "replication", found, f"set rpl_semi_sync_{facts.semi_sync}_wait_point = AFTER_SYNC; otherwise, {harm}"
        )


def _connections(facts: RiskFacts) -> Iterator[Risk]:
    # Connection_errors_max_connections is unreliable here: MariaDB doesn't count connections it refuses during login.
    if 0 < facts.max_connections <= facts.peak_connections:
        found = f"the server has reached max_connections = {facts.max_connections} at least once since it started"
        fix = (
            "raise max_connections or use smaller connection pools, because the server refuses connections at this"
            " limit; see docs/running/connections.md"
        )
        yield Risk("connections", found, fix)


def _collation(facts: RiskFacts) -> Iterator[Risk]:
    if not facts.non_binary_columns:
        return
    listed = ", ".join(f"{table} ({', '.join(columns)})" for table, columns in facts.non_binary_columns.items())
    found = (
        "these columns have lost their binary collation, so names like room:ann and room:Ann compare as equal:"
        f" {listed}"
    )
    fix = (
        "read 'Repair the collation' in docs/running/maintenance.md, then run 'ALTER TABLE <table> CONVERT TO CHARACTER"
        " SET utf8mb4 COLLATE utf8mb4_bin' for each of these tables"
    )
    yield Risk("collation", found, fix)
