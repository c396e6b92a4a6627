"""The rules of ``zzol-relay check``."""

import dataclasses

import pytest

from tests.support.diagnosis import DATABASE
from zzol_relay import Settings
from zzol_relay.base.requirements.server_requirements import (
    Check,
    DatabaseFacts,
    NotChecked,
    RedisFacts,
    evaluate_database,
    evaluate_redis,
)
from zzol_relay.operations.operator import timeout_factor

pytestmark = pytest.mark.quick

REDIS = RedisFacts(version="7.0.15", role="master", policy="noeviction", aof=True, rdb=True)


def bad(findings: list[Check]) -> dict[str, str]:
    """The verdicts that are not ok, by name. Each must say what to do."""
    assert all(finding.fix for finding in findings if finding.verdict != "ok")
    assert len({finding.name for finding in findings}) == len(findings)
    return {
        finding.name: "not checked" if isinstance(finding, NotChecked) else finding.verdict
        for finding in findings
        if finding.verdict != "ok"
    }


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, {}),
        ({"version": "5.7.44"}, {"database version": "fail"}),
        ({"version": "9.7.4"}, {}),
        ({"version": "10.6.0-MariaDB"}, {}),
        ({"version": "10.5.27-MariaDB-log"}, {"database version": "fail"}),
        ({"version": "5.5.5-10.11.6-MariaDB"}, {}),
        ({"version": "5.5.5-10.3.1-MariaDB"}, {"database version": "fail"}),
        ({"version": "?"}, {"database version": "warn"}),
        ({"isolation": "READ COMMITTED"}, {}),
        ({"isolation": "REPEATABLE-READ"}, {"isolation": "fail"}),
        ({"isolation": None}, {"isolation": "fail"}),
        ({"binlog_format": "STATEMENT"}, {"binary log": "fail"}),
        ({"binlog_format": "STATEMENT", "log_bin": False}, {}),
        ({"binlog_format": "MIXED"}, {}),
        ({"binlog_format": None}, {}),
        ({"read_only": True}, {"database role": "fail"}),
        ({"flush_at_commit": "2"}, {"durability": "warn"}),
        ({"flush_at_commit": "3", "sync_binlog": "1"}, {}),
        ({"sync_binlog": "0"}, {"durability": "warn"}),
        ({"sync_binlog": "100"}, {"durability": "warn"}),
        ({"sync_binlog": "0", "log_bin": False}, {}),
        ({"pxc_strict_mode": "ENFORCING"}, {"cluster": "warn"}),
        ({"pxc_strict_mode": "MASTER"}, {}),
        ({"max_packet": 256 * 1024}, {"packet size": "fail"}),
        ({"max_packet": None}, {"packet size": "not checked"}),
        ({"flush_at_commit": None}, {"durability": "not checked"}),
        ({"clock_ahead": 1.5}, {"database clock": "warn"}),
        ({"clock_ahead": -1.5}, {"database clock": "warn"}),
        ({"clock_ahead": -0.5}, {}),
        ({"pending": ("0001",), "revision": None}, {"schema": "fail"}),
        ({"schema_fault": "no table"}, {"schema": "fail", "privileges": "warn"}),
        ({"denied": ("DELETE on t",)}, {"privileges": "fail"}),
        ({"sqlite": True, "version": "3.40"}, {"database version": "warn"}),
    ],
    ids=str,
)
def test_database_problems_are_found(changes, expected):
    assert bad(evaluate_database(dataclasses.replace(DATABASE, **changes), max_payload_bytes=256 * 1024)) == expected


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, {}),
        ({"version": "6.2.14"}, {"redis version": "fail"}),
        ({"version": "8.2.1"}, {}),
        ({"version": "7.2.0", "valkey": True}, {}),
        ({"version": "7.0.0", "valkey": True}, {"redis version": "fail"}),
        ({"role": "slave"}, {"redis role": "fail"}),
        ({"policy": "allkeys-lru"}, {"eviction": "fail"}),
        ({"policy": ""}, {"eviction": "fail"}),
        ({"aof": False}, {}),
        ({"aof": False, "rdb": False}, {"persistence": "warn"}),
        ({"aof": False, "rdb": None}, {"persistence": "warn"}),
        ({"persistence_failure": "the last dump failed"}, {"persistence": "warn"}),
        ({"denied": ("XADD",)}, {"redis commands": "fail"}),
        ({"refused": "OOM"}, {"redis commands": "fail", "publish script": "not checked"}),
        ({"scripts": "NOPERM"}, {"publish script": "fail"}),
        ({"clock_ahead": 2}, {"redis clock": "warn"}),
        ({"by_time": None}, {"trimming": "not checked"}),
    ],
    ids=str,
)
def test_redis_problems_are_found(changes, expected):
    assert bad(evaluate_redis({"": dataclasses.replace(REDIS, **changes)})) == expected


@pytest.mark.parametrize("sqlite", [False, True])
def test_a_database_that_fails_leaves_no_line_out(sqlite):
    well = evaluate_database(dataclasses.replace(DATABASE, sqlite=sqlite), max_payload_bytes=1)
    failed = evaluate_database(DatabaseFacts(error="refused", sqlite=sqlite), max_payload_bytes=1)
    assert bad(failed) == {"database": "fail"} | {each.name: "not checked" for each in well}


def test_a_redis_that_fails_leaves_no_line_out():
    expected = {"redis": "fail"} | {each.name: "not checked" for each in evaluate_redis({"": REDIS})}
    unavailable = RedisFacts(error="refused")
    assert bad(evaluate_redis({"": unavailable})) == expected
    # In a cluster, the other servers do not hide that. But what is wrong with them is shown.
    cluster = {"a:1": REDIS, "b:1": unavailable, "c:1": dataclasses.replace(REDIS, clock_ahead=2)}
    assert bad(evaluate_redis(cluster)) == expected | {"redis clock": "warn"}


@pytest.mark.parametrize(
    ("error", "may_be_tls"),
    [
        ("Error while reading from redis:6380 : (104, 'Connection reset by peer')", True),
        ("no node of the cluster answers: Connection closed by server.", True),
        ("Timeout reading from redis:6380", True),
        ("Timeout connecting to server", True),
        ("Error 111 connecting to redis:6379. Connection refused.", False),
        ("WRONGPASS invalid username-password pair", False),
    ],
)
def test_the_advice_for_a_redis_that_does_not_reply_mentions_tls(error, may_be_tls):
    failed = evaluate_redis({"": RedisFacts(error=error)})[0]
    assert ("rediss://" in failed.fix) == may_be_tls


def test_the_limits_grow_with_either_timeout_and_never_shrink():
    assert timeout_factor(Settings()) == timeout_factor(Settings(redis_timeout=0.1, database_timeout=1)) == 1
    assert timeout_factor(Settings(redis_timeout=5)) == timeout_factor(Settings(database_timeout=150)) == 5


@pytest.mark.parametrize(("seconds", "advises_the_limit"), [(28800, True), (None, True), (60, False)])
def test_timeouts_are_advised_without_a_warning(seconds, advises_the_limit):
    report = evaluate_database(dataclasses.replace(DATABASE, silent_transaction=seconds), max_payload_bytes=1)
    (line,) = (each for each in report if each.name == "timeouts")
    assert line.verdict == "ok"
    assert "read_timeout = 60" in line.fix
    assert ("wait_timeout = 60" in line.fix) == advises_the_limit
