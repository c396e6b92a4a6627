"""Tell the operator that a process does no work, because other processes hold all the shards."""

from __future__ import annotations

from collections.abc import Collection

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.consumer")

_NOTICE_SECONDS = 30.0


class StandbyNotice:
    """Logs once each time that the process has become a standby."""

    def __init__(self) -> None:
        self._is_logged = False

    def check(self, standby_seconds: float, streams: Collection[str]) -> None:
        is_due = standby_seconds >= _NOTICE_SECONDS
        if is_due and not self._is_logged:
            _log.warning(
                "this process has held no shard for 30 seconds, so it is only a standby; to share the work, give the"
                " stream at least one shard for each process, with 'zzol-relay reshard STREAM N' (in Django, 'manage.py"
                " zzol reshard STREAM N') and shards=N in its declaration; to clear a backlog first, raise concurrency",
                extra={"streams": ", ".join(sorted(streams))},
            )
        self._is_logged = is_due
