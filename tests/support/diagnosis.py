"""Samples of a healthy deployment, which tests modify to produce findings."""

import dataclasses
from datetime import datetime
from typing import Any

from zzol_relay import Settings
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.redis.info import GroupLag
from zzol_relay.base.requirements.server_requirements import DatabaseFacts
from zzol_relay.operations.diagnosis import Finding
from zzol_relay.operations.diagnosis.report import diagnose
from zzol_relay.operations.redis.diagnostics import RedisState, ShardInfo
from zzol_relay.operations.results import Backlog
from zzol_relay.operations.sample import PublishStats, Sample
from zzol_relay.operations.sql.statistics import Overview

DATABASE = DatabaseFacts(
    version="8.0.36", isolation="READ-COMMITTED", log_bin=True, binlog_format="ROW", flush_at_commit="1",
    max_packet=64 << 20, revision="0001", head="0001",
)  # fmt: skip


def instance(
    name: str = "box:1",
    role: str = "worker",
    age: float = 1.0,
    circuit: str = "closed",
    version: str = "1",
    **counters: Any,
) -> Instance:
    return Instance(name, version, role, circuit, counters, datetime(2026, 1, 1), age)


WELL = Sample(
    at=0.0,
    took=0.01,
    overview=Overview(
        Backlog({"PENDING": 0, "IN_PROGRESS": 0, "DEAD_LETTER": 0}, None, None),
        blocked=0, cleanup_age=3600.0,
    ),
    database_error=None,
    schema_fault=None,
    redis=RedisState("7.0", 1, 0, "noeviction", ()),
    redis_error=None,
    instances=(instance(),),
    settled={},
    counts={},
    now=PublishStats(3, 0.0, None, (None, None, None)),
)  # fmt: skip


def findings(**changes: Any) -> list[Finding]:
    return diagnose(dataclasses.replace(WELL, **changes), Settings.load({}))


def overview(**changes: Any) -> Overview:
    assert WELL.overview is not None
    backlog = dataclasses.replace(WELL.overview.backlog, **changes.pop("backlog", {}))
    return dataclasses.replace(WELL.overview, backlog=backlog, **changes)


def lag(behind: float) -> RedisState:
    group = GroupLag("billing", 1, 3, 7, behind)
    return RedisState("7.0", 1, 0, "noeviction", (ShardInfo("zzol:{orders:0}", 9, "9-0", (group,)),))
