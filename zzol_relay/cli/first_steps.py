"""Starting points that ``status`` suggests for findings that no single command is sure to fix."""

from __future__ import annotations

import shlex

from zzol_relay.operations.diagnosis import Finding

_REDIS = 'redis-cli -u "$ZZOL_REDIS_URL"'
_BY_KIND = {
    "schema": "zzol-relay migrate",
    "database": "zzol-relay check",
    "redis": "zzol-relay check",
    "circuit": "zzol-relay check",
    "stalled": "zzol-relay check",
    "shard": "zzol-relay check",
    "format": "zzol-relay check",
    "procedures": "zzol-relay check",
    "late": "zzol-relay check",
    "unverified": "zzol-relay check --role worker",
    "eviction": f"{_REDIS} CONFIG SET maxmemory-policy noeviction",
    "memory": f"{_REDIS} INFO memory",
    "maxclients": f"{_REDIS} INFO clients",
    "unchecked": "zzol-relay check",
    "repaired": f"{_REDIS} INFO server",
    "shared-streams": "zzol-relay settings",
    "other-redis": "zzol-relay settings",
    "setting": "zzol-relay settings",
    "contradiction": "zzol-relay settings",
    "old-release": "zzol-relay status",
    "group": f"{_REDIS} XINFO GROUPS KEY",
    "no-worker": "zzol-relay worker",
    "no-consumer": "zzol-relay worker MODULE:NAME",
    "replays-stopped": "zzol-relay worker MODULE:NAME",
    "replays": "zzol-relay retries list --consumer {subject}",
    "cleanup": "zzol-relay cleanup",
    "retries": "zzol-relay retries list",
    "dead-letters": "zzol-relay dead-letters list",
    "blocked": "zzol-relay dead-letters list",
    "consumer-dead-letters": "zzol-relay dead-letters list --consumers",
    "consumer-blocked": "zzol-relay dead-letters list --consumer {subject}",
    "failing": "zzol-relay retries list --consumer {subject}",
    "waiting": "zzol-relay retries list --consumer {subject}",
    "interrupted": "zzol-relay retries list --consumer {subject}",
    "lag": "zzol-relay retries list --consumer {subject}",
    "unhandled": "zzol-relay retries list --consumer {subject}",
}
_ABOUT_PROCESSES = "zzol-relay status --json"
"""The default suggestion. Findings not listed above concern individual processes, and this shows their full reports."""


def first_step(finding: Finding) -> str:
    """Suggest a command, such as ``zzol-relay retries list --consumer billing`` for ``failing:billing``.

    This is kept separate from the finding's ``command``, which scripts may run expecting it to fix the problem.
    """
    kind, _, subject = finding.name.partition(":")
    return _BY_KIND.get(kind, _ABOUT_PROCESSES).format(subject=shlex.quote(subject))
