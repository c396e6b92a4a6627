"""Findings about server outages, the stored procedures, and Redis memory and connection limits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.matched_texts import SENTINEL_REFUSES_LOGIN
from zzol_relay.base.redis.client_limit import is_client_limit
from zzol_relay.operations.diagnosis import Finding, Level, is_silent
from zzol_relay.operations.redis_connections import connection_advice

if TYPE_CHECKING:
    from zzol_relay.operations.sample import Sample

_MEMORY_WARNING_RATIO = 0.9
_CLIENTS_WARNING_RATIO = 0.9
_DATABASE_LOGIN_ERRORS = (
    "(1044)", "(1045)", "(1698)",  # access denied
    "(1130)",  # no account for this host
    "(1820)", "(1862)",  # the password has expired
    "(3118)", "(3955)", "(4150)", "(4151)",  # the account is locked
)  # fmt: skip
"""The error numbers of a refused login, as they appear at the end of ``Sample.database_error``."""
_REDIS_LOGIN_ERRORS = (
    "WRONGPASS",
    "NOAUTH",
    "without any password configured",
    SENTINEL_REFUSES_LOGIN,
)


def check_servers(sample: Sample) -> Iterator[Finding]:
    if sample.database_error is not None:
        yield _database_finding(sample.database_error.rstrip("."))
    if sample.redis_error is not None and not is_client_limit(sample.redis_error):
        yield _redis_finding(sample.redis_error.rstrip("."))
    redis = sample.redis
    if redis is not None and redis.policy not in ("", "noeviction"):
        yield Finding(
            "eviction", "warning", f"Redis may delete keys when its memory is full (maxmemory-policy {redis.policy}).",
            "Set maxmemory-policy to noeviction. Otherwise, events can be lost, duplicated or reordered.",
        )  # fmt: skip
    if redis is not None and redis.limit and redis.memory > _MEMORY_WARNING_RATIO * redis.limit:
        yield Finding(
            "memory", "warning", f"Redis is using {redis.memory / redis.limit:.0%} of its memory limit (maxmemory).",
            "Give Redis more memory, or shorten your streams' retention periods. When its memory is full, Redis"
            " refuses writes and recorded events wait in the outbox.",
        )  # fmt: skip


def check_client_limit(sample: Sample, settings: Settings) -> Iterator[Finding]:
    running = [each for each in sample.instances if not is_silent(each, settings)]
    if sample.redis_error is not None and is_client_limit(sample.redis_error):
        problem = f"Redis is unavailable: {sample.redis_error.rstrip('.')}."
        yield Finding("redis", "critical", problem, connection_advice(running))
    redis = sample.redis
    if redis is not None and redis.max_clients and redis.clients > _CLIENTS_WARNING_RATIO * redis.max_clients:
        yield Finding(
            "maxclients", "warning",
            f"Redis has {redis.clients:,} connections, and will refuse new ones at its limit of {redis.max_clients:,}"
            " (maxclients).",
            connection_advice(running),
        )  # fmt: skip


def check_procedures(sample: Sample) -> Iterator[Finding]:
    calls = sample.failing_calls
    if calls is not None:
        level: Level = "critical" if calls.is_certain else "warning"
        yield Finding("procedures", level, _as_sentence(calls.found), _as_sentence(calls.steps))


def _database_finding(error: str) -> Finding:
    if error.endswith(_DATABASE_LOGIN_ERRORS):
        return Finding(
            "database", "critical", f"The database refused the login: {error}.",
            "Check the user and password in database_url or your engine. Make sure that the account is unlocked and"
            " may use this database from this host. Restart any process whose settings you change. Committed events"
            " are safe.",
        )  # fmt: skip
    return Finding(
        "database", "critical", f"The database is unavailable: {error}.",
        "Bring the database back online. Until then, your application can't commit either. Committed events are safe,"
        " and the relay resumes without a restart.",
    )  # fmt: skip


def _redis_finding(error: str) -> Finding:
    if any(mark in error for mark in _REDIS_LOGIN_ERRORS):
        return Finding(
            "redis", "critical", f"Redis refused the login: {error}.",
            "Check the user and password in redis_url, and that the user is enabled in Redis. Restart any process"
            " whose settings you change. While a process can't log in, its recorded events wait in the outbox and its"
            " direct events are refused.",
        )  # fmt: skip
    return Finding(
        "redis", "critical", f"Redis is unavailable: {error}.",
        "Bring Redis back online. Nothing else needs a restart. Recorded events wait safely in the outbox, and are"
        " published in order when Redis returns. Until then, direct events are refused.",
    )  # fmt: skip


def _as_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."
