"""The rules that ``zzol-relay check`` uses to decide whether the MySQL and Redis servers are suitable."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping
from typing import Literal

from zzol_relay.base.redis.client_limit import is_client_limit
from zzol_relay.base.requirements.server_risks import RiskFacts, risks_of

Verdict = Literal["ok", "warn", "fail"]

PXC_FIX = "set pxc_strict_mode = MASTER on the node that you write to, at least while you migrate, install or reshard"

_MIN_VERSIONS = {"MySQL": (8, 0), "MariaDB": (10, 6), "Redis": (7, 0), "Valkey": (7, 2)}
_SEVERITY: dict[Verdict, int] = {"ok": 0, "warn": 1, "fail": 2}
_MAX_CLOCK_SKEW_SECONDS = 1.0
# Escaping may double the size of a payload.
_PACKET_HEADROOM = 2
_MAX_IDLE_TRANSACTION_SECONDS = 300
"""Don't recommend a lower ``wait_timeout`` if the server already ends idle transactions within this time."""

_SQLITE_CHECKS = ("database version", "schema")
_MYSQL_CHECKS = (
    *_SQLITE_CHECKS,
    "privileges",
    "isolation",
    "binary log",
    "database role",
    "durability",
    "packet size",
    "timeouts",
    "database clock",
)
_REDIS_CHECKS = (
    "redis version",
    "redis role",
    "eviction",
    "persistence",
    "redis commands",
    "publish script",
    "trimming",
    "redis clock",
)


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """One line of the report. ``fix`` is the recommended action, or empty if there is none."""

    name: str
    verdict: Verdict
    found: str
    fix: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class NotChecked(Check):
    """A check that couldn't run. It is only a warning, because any failure that caused it is reported separately."""


@dataclasses.dataclass(frozen=True, slots=True)
class Caution(Check):
    """A warning that never affects the exit code, even with Django's ``--fail-level``. It has no "ok" counterpart."""


def not_checked(names: Iterable[str], why: str, fix: str = "fix the cause, then check again") -> list[Check]:
    """Return report lines for checks that couldn't run. Omitting them would suggest that they had passed."""
    return [NotChecked(name, "warn", f"not checked: {why}", fix) for name in names]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseFacts:
    """Information collected from the outbox database.

    If ``error`` is set, the only other meaningful field is ``sqlite``. None means that a value couldn't be read.

    - ``clock_ahead``: how many seconds the server's clock is ahead of this host's.
    - ``denied``: statements that the relay lacks the privileges to run.
    - ``consumed``: streams that consumers have read.
    - ``declared``: the streams declared by running processes, with their shard counts.
    - ``silent_transaction``: seconds until the server ends an idle transaction, unless the session overrides it.
    """

    error: str = ""
    sqlite: bool = False
    version: str = ""
    isolation: str | None = None
    log_bin: bool = False
    binlog_format: str | None = None
    read_only: bool = False
    flush_at_commit: str | None = None
    sync_binlog: str | None = None
    pxc_strict_mode: str | None = None
    max_packet: int | None = None
    silent_transaction: int | None = None
    clock_ahead: float = 0.0
    revision: str | None = None
    head: str = ""
    pending: tuple[str, ...] = ()
    schema_fault: str | None = None
    denied: tuple[str, ...] = ()
    consumed: tuple[str, ...] | None = None
    declared: tuple[tuple[str, int], ...] = ()
    risks: RiskFacts = dataclasses.field(default_factory=RiskFacts)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RedisFacts:
    """Information collected from a Redis server. If ``error`` is set, the other fields are meaningless.

    - ``rdb``: whether the server saves RDB snapshots, or None if it doesn't report this.
    - ``denied``: commands that the relay isn't allowed to run.
    - ``refused``: the error message, if writes fail.
    - ``scripts``: the error message, if scripts fail.
    - ``by_time``: shards that some process trims by time even though they have consumers, or None if unknown.
    """

    error: str = ""
    version: str = ""
    valkey: bool = False
    role: str = ""
    policy: str = ""
    aof: bool = False
    rdb: bool | None = None
    persistence_failure: str = ""
    clock_ahead: float = 0.0
    denied: tuple[str, ...] = ()
    refused: str = ""
    scripts: str = ""
    by_time: tuple[str, ...] | None = ()


def evaluate_database(facts: DatabaseFacts, *, max_payload_bytes: int) -> list[Check]:
    if facts.error:
        failed = Check(
            "database", "fail", facts.error, "start the database, or correct database_url (in Django: DATABASES)"
        )
        return [failed, *not_checked(_SQLITE_CHECKS if facts.sqlite else _MYSQL_CHECKS, "the database is unavailable")]
    if facts.sqlite:
        advice = "use MySQL or MariaDB in production; SQLite is only for trying things out with one process"
        return [Check("database version", "warn", f"SQLite {facts.version}", advice), *_schema(facts)]
    return [
        _version("database version", "MariaDB" if "mariadb" in facts.version.lower() else "MySQL", facts.version),
        *_schema(facts),
        _privileges(facts),
        _isolation(facts),
        _binlog(facts),
        _writable(facts),
        _durable(facts),
        *_cluster(facts),
        _packet(facts, max_payload_bytes),
        _timeouts(facts),
        _clock("database clock", facts.clock_ahead),
        *(Caution(risk.name, "warn", risk.found, risk.fix) for risk in risks_of(facts.risks)),
    ]


def evaluate_redis(nodes: Mapping[str, RedisFacts]) -> list[Check]:
    """Evaluate each Redis server's facts. For a cluster, report the worst result of each check."""
    by_node = {node: _evaluate_node(facts) for node, facts in nodes.items()}
    if len(by_node) == 1:
        return next(iter(by_node.values()))
    worst: dict[str, Check] = {}
    for node, checks in by_node.items():
        for check in checks:
            named = dataclasses.replace(check, found=f"{node}: {check.found}")
            known = worst.setdefault(check.name, named)
            if _severity(check) > _severity(known):
                worst[check.name] = named
    return list(worst.values())


def _severity(check: Check) -> tuple[int, bool]:
    """Return a check's sort key. A warning about one server outranks "not checked" for another."""
    return _SEVERITY[check.verdict], not isinstance(check, NotChecked)


def _evaluate_node(facts: RedisFacts) -> list[Check]:
    if facts.error:
        failed = Check("redis", "fail", facts.error, _advice_for(facts.error))
        return [failed, *not_checked(_REDIS_CHECKS, "Redis is unavailable")]
    return [
        _version("redis version", "Valkey" if facts.valkey else "Redis", facts.version),
        _role(facts),
        _policy(facts),
        _persistence(facts),
        _commands(facts),
        _scripts(facts),
        _trimming(facts),
        _clock("redis clock", facts.clock_ahead),
    ]


def _advice_for(redis_error: str) -> str:
    if is_client_limit(redis_error):
        return "raise maxclients"
    # A TLS port drops or ignores a plain connection, and a plain port never finishes a TLS handshake.
    if any(text in redis_error for text in ("reset by peer", "closed by server", "Timeout reading")):
        return "if Redis requires TLS, write rediss:// in redis_url; otherwise, check the address and Redis's log"
    if "Timeout connecting" in redis_error:
        return "start Redis, or correct redis_url; rediss:// also times out on a port without TLS"
    return "start Redis, or correct redis_url"


def _version(name: str, product: str, version: str) -> Check:
    found = f"{product} {version}"
    major, minor = _MIN_VERSIONS[product]
    # For compatibility with old clients, MariaDB may report a version like 5.5.5-10.11.2-MariaDB.
    match = re.match(r"(?:5\.5\.5-)?(\d+)\.(\d+)", version)
    if match is None:
        return Check(name, "warn", found, f"make sure that this is {product} {major}.{minor} or later")
    if (int(match[1]), int(match[2])) < (major, minor):
        return Check(name, "fail", found, f"use {product} {major}.{minor} or later")
    return Check(name, "ok", found)


def _schema(facts: DatabaseFacts) -> list[Check]:
    pending = f", pending {', '.join(facts.pending)}" if facts.pending else ""
    found = f"revision {facts.revision or 'none'}, newest known {facts.head}{pending}"
    migrate = "run 'zzol-relay migrate'"
    if facts.schema_fault is not None:
        return [Check("schema", "fail", f"{facts.schema_fault}; {found}", migrate)]
    return [Check("schema", "fail", found, migrate) if facts.pending else Check("schema", "ok", found)]


def _privileges(facts: DatabaseFacts) -> Check:
    if facts.denied:
        fix = (
            "grant the privileges that docs/reference/grants.md lists for this role, or choose another one with --role"
        )
        return Check("privileges", "fail", f"denied: {', '.join(facts.denied)}", fix)
    if facts.schema_fault is not None:
        return Check(
            "privileges",
            "warn",
            "not checked, because the relay's tables are missing or outdated",
            "run 'zzol-relay migrate', then check again",
        )
    return Check("privileges", "ok", "the relay has the privileges that it needs on its tables")


def _isolation(facts: DatabaseFacts) -> Check:
    found = facts.isolation or "an unknown level"
    if found.replace(" ", "-").upper() == "READ-COMMITTED":
        return Check("isolation", "ok", "the relay's own connections use READ COMMITTED")
    fix = (
        "find out what overrides READ COMMITTED on the relay's connections, such as a proxy; at other levels, the"
        " relay's locks block your transactions"
    )
    return Check("isolation", "fail", f"the relay's own connections use {found}", fix)


def _binlog(facts: DatabaseFacts) -> Check:
    if not facts.log_bin:
        return Check("binary log", "ok", "off")
    if (facts.binlog_format or "").upper() == "STATEMENT":
        fix = "SET GLOBAL binlog_format = 'ROW'; with STATEMENT, writes at READ COMMITTED fail (error 1665)"
        return Check("binary log", "fail", "STATEMENT", fix)
    return Check("binary log", "ok", facts.binlog_format or "on")


def _writable(facts: DatabaseFacts) -> Check:
    if facts.read_only:
        fix = "point database_url (in Django: DATABASES) at the primary"
        return Check("database role", "fail", "the server is read-only, so it may be a replica", fix)
    return Check("database role", "ok", "accepts writes")


def _durable(facts: DatabaseFacts) -> Check:
    unsafe = {}
    # MariaDB's value 3 is also safe: it flushes even more often than 1.
    if facts.flush_at_commit not in ("1", "3", None):
        unsafe["innodb_flush_log_at_trx_commit"] = facts.flush_at_commit
    # sync_binlog matters too, because crash recovery rolls back commits that are missing from the binary log.
    if facts.log_bin and facts.sync_binlog not in ("1", None):
        unsafe["sync_binlog"] = facts.sync_binlog
    if not unsafe and facts.flush_at_commit is None:
        return _not_shown("durability", "innodb_flush_log_at_trx_commit")
    if not unsafe:
        return Check("durability", "ok", "every commit is flushed to disk")
    found = ", ".join(f"{name} = {value}" for name, value in unsafe.items())
    wanted = " and ".join(f"{name} = 1" for name in unsafe)
    return Check("durability", "warn", found, f"set {wanted}, or accept that a crash may lose the most recent commits")


def _cluster(facts: DatabaseFacts) -> list[Check]:
    if facts.pxc_strict_mode != "ENFORCING":
        return []
    found = "pxc_strict_mode = ENFORCING refuses GET_LOCK, which 'migrate', 'sql-api install' and 'reshard' need"
    return [Check("cluster", "warn", found, PXC_FIX)]


def _packet(facts: DatabaseFacts, max_payload_bytes: int) -> Check:
    if facts.max_packet is None:
        return _not_shown("packet size", "max_allowed_packet")
    found = f"max_allowed_packet = {facts.max_packet}"
    if facts.max_packet < max_payload_bytes * _PACKET_HEADROOM:
        fix = f"raise max_allowed_packet above {max_payload_bytes * _PACKET_HEADROOM}, or lower max_payload_bytes"
        return Check("packet size", "fail", found, fix)
    return Check("packet size", "ok", found)


def _timeouts(facts: DatabaseFacts) -> Check:
    """Recommend timeouts, but report "ok" because we can't see whether the application already sets them itself."""
    seconds = facts.silent_transaction
    wanted = "read_timeout = 60"
    if seconds is None or seconds > _MAX_IDLE_TRANSACTION_SECONDS:
        wanted += " and SET wait_timeout = 60"
    lasts = "until wait_timeout expires" if seconds is None else f"for {seconds} s"
    found = (
        "by default, your commits wait indefinitely for an unresponsive server, and an application that loses its"
        f" network connection keeps its locks {lasts}"
    )
    fix = (
        f"if you haven't already, configure your application's connections with {wanted} (this check can't inspect"
        " them); see docs/running/connections.md"
    )
    return Check("timeouts", "ok", found, fix)


def _not_shown(name: str, variable: str) -> Check:
    return not_checked(
        [name], f"the server doesn't report {variable}", "look up the value in your hosting provider's settings"
    )[0]


def _clock(name: str, ahead: float) -> Check:
    found = f"{abs(ahead):.3f} s {'ahead of' if ahead >= 0 else 'behind'} this host's clock"
    if abs(ahead) > _MAX_CLOCK_SKEW_SECONDS:
        return Check(name, "warn", found, "run NTP on all hosts; until then, latency metrics are off by this amount")
    return Check(name, "ok", found)


def _role(facts: RedisFacts) -> Check:
    if facts.role != "master":
        fix = "point redis_url at the primary, or use sentinel://"
        return Check("redis role", "fail", facts.role or "unknown", fix)
    return Check("redis role", "ok", "primary")


def _policy(facts: RedisFacts) -> Check:
    if facts.policy == "noeviction":
        return Check("eviction", "ok", "noeviction")
    fix = "set maxmemory-policy to noeviction; other policies can delete streams and deduplication keys"
    return Check("eviction", "fail", facts.policy or "unknown", fix)


def _persistence(facts: RedisFacts) -> Check:
    if facts.persistence_failure:
        fix = "check the disk; Redis may refuse writes, and may lose events when it restarts"
        return Check("persistence", "warn", facts.persistence_failure, fix)
    if facts.aof:
        return Check("persistence", "ok", "AOF")
    if facts.rdb is None:
        return Check(
            "persistence",
            "warn",
            "AOF is off, and the server doesn't report whether RDB is on",
            "make sure that AOF or RDB is on",
        )
    if facts.rdb:
        return Check("persistence", "ok", "RDB only, so a crash loses the events since the last snapshot")
    fix = (
        "set appendonly yes; otherwise, a restart loses all direct events, and the relay must resend the recorded ones"
    )
    return Check("persistence", "warn", "neither AOF nor RDB is on", fix)


def _commands(facts: RedisFacts) -> Check:
    if facts.denied:
        fix = "allow these commands on keys that start with key_prefix; docs/reference/grants.md lists each role's ACL"
        return Check("redis commands", "fail", f"denied: {', '.join(facts.denied)}", fix)
    if facts.refused:
        found = f"writes are refused: {facts.refused}"
        return Check("redis commands", "fail", found, "check the server's memory and disk")
    return Check("redis commands", "ok", "the relay can run the commands that it needs on its keys")


def _scripts(facts: RedisFacts) -> Check:
    if facts.refused:
        return not_checked(["publish script"], "Redis refuses writes")[0]
    if facts.scripts:
        return Check("publish script", "fail", facts.scripts, "allow EVAL and EVALSHA")
    return Check("publish script", "ok", "works")


def _trimming(facts: RedisFacts) -> Check:
    if facts.by_time is None:
        return not_checked(["trimming"], "the list of streams with consumers couldn't be read")[0]
    if facts.by_time:
        fix = "declare their streams with groups=True in your application; otherwise, consumers may miss events"
        found = f"these shards have consumers, but are trimmed by age alone: {', '.join(facts.by_time)}"
        return Check("trimming", "warn", found, fix)
    return Check("trimming", "ok", "Redis keeps events until consumers have handled them")
