"""Read the audit log with one row for each job, although every batch has its own entry."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence

from zzol_relay.base.database.audit import AuditEntry, AuditStore


def read_log(
    audit: AuditStore, *, limit: int, below: int | None = None, actor: str = ""
) -> tuple[list[AuditEntry], int | None]:
    """Return up to ``limit`` rows, newest first, and the ``below`` of the next page, if there is one."""
    rows: dict[object, list[AuditEntry]] = {}
    while True:
        entries = audit.page(below=below, limit=limit + 1, actor=actor)
        for entry in entries:
            key = entry.detail.get("job") or entry.id
            if key not in rows and len(rows) == limit:
                return list(map(_join, rows.values())), below
            rows.setdefault(key, []).append(entry)
            below = entry.id
        if len(entries) <= limit:
            return list(map(_join, rows.values())), None


def _join(newest_first: Sequence[AuditEntry]) -> AuditEntry:
    if len(newest_first) == 1:
        return newest_first[0]
    details = [entry.detail for entry in reversed(newest_first)]
    joined = {name: value for entry in newest_first for name, value in entry.detail.items()}
    for name in ("event_ids", "ids"):
        joined[name] = [id for each in details for id in each.get(name) or ()]
    joined["skipped"] = sum(each.get("skipped") or 0 for each in details) or None
    groups = Counter[tuple[str, str, str]]()
    for group in (group for each in details for group in each.get("letters") or ()):
        groups[group["consumer"], group["type"], group["cause"]] += group["count"]
    joined["letters"] = [
        {"consumer": consumer, "type": event_type, "cause": cause, "count": number}
        for (consumer, event_type, cause), number in groups.most_common()
    ]
    affected = sum(entry.affected for entry in newest_first)
    return dataclasses.replace(newest_first[0], affected=affected, detail=joined)
