"""Warnings from ``zzol-relay check`` about a deployment that works now but wouldn't cope with a failure.

Each warning is returned as a ``Caution``.
"""

from __future__ import annotations

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.requirements.server_requirements import Caution, Check
from zzol_relay.operations.sample import Sample


def missing_worker(sample: Sample, settings: Settings) -> list[Check]:
    """Warn if processes are running but none is a worker. Stay quiet if none is running, as before the first deploy."""
    running = [each for each in sample.instances if not each.is_silent(settings.heartbeat_interval)]
    if not running or any("worker" in each.role for each in running):
        return []
    fix = "start 'zzol-relay worker'; without one, nothing is retried, repaired or cleaned up"
    return [Caution("workers", "warn", "none of the running processes is a worker", fix)]
