"""Read the audit log with one row for each job, although every batch has its own entry."""

from __future__ import annotations

import dataclasses
from collections import Counter

from zzol_relay.base.database.audit import AuditEntry, AuditStore

_MAX_READS = 10
"""A job with more batches than this many pages have entries continues on the next page."""


def read_log(
    audit: AuditStore, *, limit: int, below: int | None = None, actor: str = ""
) -> tuple[list[AuditEntry], int | None]:
    """Return up to ``limit`` rows, newest first, and the ``below`` of the next page, if there is one."""
    rows: dict[object, AuditEntry] = {}
    for _ in range(_MAX_READS):
        entries = audit.page(below=below, limit=limit + 1, actor=actor)
        for entry in entries:
            key = entry.detail.get("job") or entry.id
            if key not in rows and len(rows) == limit:
                return list(rows.values()), below
            rows[key] = _join(entry, rows[key]) if key in rows else entry
            below = entry.id
        if len(entries) <= limit:
            return list(rows.values()), None
    return list(rows.values()), below


def _join(earlier: AuditEntry, later: AuditEntry) -> AuditEntry:
    detail = later.detail | earlier.detail
    both = (earlier.detail, later.detail)
    for name in ("event_ids", "ids"):
        detail[name] = [id for each in both for id in each.get(name) or ()]
    detail["skipped"] = sum(each.get("skipped") or 0 for each in both) or None
    groups = Counter[tuple[str, str, str]]()
    for group in (group for each in both for group in each.get("letters") or ()):
        groups[group["consumer"], group["type"], group["cause"]] += group["count"]
    detail["letters"] = [
        {"consumer": consumer, "type": event_type, "cause": cause, "count": number}
        for (consumer, event_type, cause), number in groups.most_common()
    ]
    return dataclasses.replace(later, affected=earlier.affected + later.affected, detail=detail)
