"""Decides what is wrong with a deployment and what to do about it.

The dashboard, ``zzol-relay status`` and ``relay.diagnose()`` all show these findings. Nothing here does any I/O.

1. This module: ``Finding``, and the states of a process. Pickles name the class by this path.
2. ``report``: ``diagnose`` runs all checks. Findings of one level keep the order of its list, so add a new check there.
3. The checks, by subject: ``servers``, ``streams``, ``processes``, ``redis_moves``, ``outbox``, ``data_loss``,
   ``cleanup``, ``retries``, ``consumers`` and ``replays``. ``unchecked`` reports what they could not see.
4. ``thresholds``: the limits that several subjects share.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Literal

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.deployment.sql.instances import Instance

Level = Literal["critical", "warning", "notice"]
ProcessState = Literal["live", "not ready", "hung", "silent"]


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """One problem and the advice how to solve it.

    ``name`` identifies the kind of problem. ``link`` is a page of the dashboard that shows more, ``command`` a shell
    command that solves the problem; both may be empty.
    """

    name: str
    level: Level
    problem: str
    advice: str
    link: str = ""
    command: str = ""


def group_by_advice(findings: Iterable[Finding]) -> list[list[Finding]]:
    """Group findings by level and advice, so that each advice is shown once. Keeps their order."""
    groups: dict[tuple[Level, str], list[Finding]] = {}
    for finding in findings:
        groups.setdefault((finding.level, finding.advice), []).append(finding)
    return list(groups.values())


def is_well(findings: Iterable[Finding]) -> bool:
    """Whether nothing is wrong. A loss that was repaired is only informational."""
    return all(finding.name == "repaired" for finding in findings)


def process_state(instance: Instance, settings: Settings) -> ProcessState:
    """The state that a process reported with its last heartbeat, or ``silent`` if that was long ago."""
    if is_silent(instance, settings):
        return "silent"
    health = instance.heartbeat.health
    if not health.live:
        return "hung"
    if not health.ready:
        return "not ready"
    return "live"


def is_silent(instance: Instance, settings: Settings) -> bool:
    """Whether a process has sent no heartbeat for so long that it has probably died. Its row is kept for a day."""
    return instance.is_silent(settings.heartbeat_interval)
