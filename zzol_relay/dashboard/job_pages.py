"""Show a bulk job's progress and the outcome for each dead letter."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import Sequence
from datetime import UTC
from typing import Any

from sqlalchemy.exc import SQLAlchemyError
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from zzol_relay.base.database.failed_attempts import RETRYING
from zzol_relay.base.database.row_status import UNPUBLISHED, Status
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.failure_lists import CONSUMERS, EVENTS, RETRIES, UNDONE, ListPages
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.jobs import RECORD_WAIT_SECONDS, BulkAction, preceding_audit_id
from zzol_relay.dashboard.pages import Site, root
from zzol_relay.operations.formatting import parse_number
from zzol_relay.operations.job_results import JobResult, JobTracker
from zzol_relay.operations.sql.replay_outcomes import REPLAY_ACTIONS, ReplayOutcome

_BY_AUDIT_PREFIX = {"consumer": CONSUMERS, "retries": RETRIES, "undone": UNDONE}
_PAGE_SIZE = 50
_CACHED_TRACKERS = 50
_IDLE_TIMEOUT_SECONDS = 600.0
"""A page stops updating itself if its counts have not changed for this long."""
_STALLED_AFTER_SECONDS = 30.0
"""A job in another process is considered stalled if it hasn't committed a batch for this long."""
_CANNOT_STOP = (
    "Nothing was stopped. This job was started from the command line or by an older release, or it does not exist. "
    "If it is still running, stop its process."
)


class JobPages:
    """The job page and its stop action."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._tracker = functools.lru_cache(_CACHED_TRACKERS)(self._new_tracker)

    async def job(self, request: Request, viewer: Viewer) -> Response:
        """Show a job. If the command line or an earlier release started it, only its batches are known."""
        id, above = _parse_id(request)
        only = _parse_outcome(request.query_params.get("only", ""))
        # Read the job before its batches, so that a job shown as done never has batches missing.
        job = await self._site.fetch(self._site.jobs.get, self._site.parts.audit, id, above)
        tracker = self._tracker(id, above)
        result = await self._site.fetch(tracker.refresh)
        if job is None and result.is_complete and not result.action:
            raise HTTPException(404, "This job isn't in the audit log. If it has just started, reload this page.")
        prefix, _, action = result.action.rpartition("-")
        kind = job.kind if job else _BY_AUDIT_PREFIX.get(prefix, EVENTS)
        total = result.counts[only] if only else result.selected
        pages = max(1, -(-total // _PAGE_SIZE))
        number = min(parse_number(request.query_params.get("page", "")) or 1, pages)
        ids = await self._site.fetch(tracker.ids, only, offset=(number - 1) * _PAGE_SIZE, limit=_PAGE_SIZE)
        moved = max(job.moved if job else 0, result.moved)
        is_replay = result.action in REPLAY_ACTIONS
        state = await self._state(job, result)
        # Another process may still add batches.
        may_change = state in ("elsewhere", "stalled") or not result.is_finished or result.oldest_count_at is not None
        is_idle = result.is_complete and time.time() - result.changed_at >= _IDLE_TIMEOUT_SECONDS
        stopped = await self._site.fetch(tracker.stopped_consumers, self._site.settings.heartbeat_interval)
        # Read the header last, so that the final update's menu badge counts every event that failed again.
        await self._site.read_header(request)
        return self._site.render(
            request, "job.html", viewer, job=job, id=id, path=kind, results=await self._results(kind, ids),
            title=job.title if job else action.capitalize() or "Job",
            actor=job.actor if job else result.actor, state=state,
            moved=moved, unchecked=max(0, moved - (result.counts.total() if is_replay else result.moved)),
            result=result, is_replay=is_replay, only=only, total=total, page=number, pages=pages,
            polls=state == "running" or (may_change and not is_idle), may_change=may_change,
            stopped_consumers=stopped,
        )  # fmt: skip

    async def stop(self, request: Request, viewer: Viewer, form: Form) -> Response:
        """Request a stop. The job's page says "Stopped" only after the job's process has confirmed it."""
        site = self._site
        id, above = _parse_id(request)
        actor = f"{viewer.name} (dashboard)"
        request_stop = functools.partial(site.jobs.request_stop, site.parts.audit, id, above, actor)
        if site.jobs.stop_local(id, actor):
            # The job stops even if this write fails. The record only lets other processes show the stop request.
            with contextlib.suppress(SQLAlchemyError, HTTPException, TimeoutError):
                await asyncio.wait_for(asyncio.shield(site.fetch(request_stop)), RECORD_WAIT_SECONDS)
        elif not site.jobs.is_local(id) and await site.fetch(request_stop) is None:
            raise HTTPException(409, _CANNOT_STOP)
        return RedirectResponse(f"{root(request)}/jobs/{id}", 303)

    async def _state(self, job: BulkAction | None, result: JobResult) -> str:
        if job is None:
            return "elsewhere"
        if job.is_local or job.state != "running" or not result.is_complete:
            return job.state
        now = await self._site.fetch(self._site.parts.audit.database.now)
        active_at = result.last_batch_at.replace(tzinfo=UTC).timestamp() if result.last_batch_at else job.began
        idle_seconds = now.replace(tzinfo=UTC).timestamp() - active_at
        return "stalled" if idle_seconds >= _STALLED_AFTER_SECONDS else "running"

    def _new_tracker(self, id: str, above: int) -> JobTracker:
        return JobTracker(self._site.parts.audit.database, id, above=above)

    async def _results(self, kind: str, ids: Sequence[Any]) -> Sequence[tuple[Any, Any, str | None]]:
        """Return (ID, current row or None if deleted, last error or Redis entry ID) for each of the IDs."""
        pages = ListPages(self._site, kind)
        parsed = [pages.parse_id(id) for id in ids]
        found = await self._site.fetch(pages.letters.store.find, parsed)
        return [(id, found.get(id), _detail(found.get(id))) for id in parsed]


def job_routes(site: Site) -> list[Route]:
    jobs = JobPages(site)
    return [
        Route("/jobs/{id}", site.page(jobs.job, load_header=False)),
        Route("/jobs/{id}/request-stop", site.action(jobs.stop), methods=["POST"]),
    ]


def _parse_id(request: Request) -> tuple[str, int]:
    """Return the job's ID and the ID of the last audit row written before the job started."""
    id = request.path_params["id"]
    above = preceding_audit_id(id)
    if above is None:
        raise HTTPException(404, "There is no such job.")
    return id, above


def _detail(letter: Any) -> str | None:
    if letter is None:
        return None
    # A replay resets the attempt count, so while the count is zero, last_error predates the replay.
    failed_again = letter.status in UNPUBLISHED and getattr(letter, "retry_count", 0) > 0
    if letter.status in (Status.DEAD_LETTER, RETRYING) or failed_again:
        return str(letter.last_error)
    return getattr(letter, "stream_entry_id", None)


def _parse_outcome(text: str) -> ReplayOutcome | None:
    try:
        return ReplayOutcome(text) if text else None
    except ValueError:
        raise HTTPException(400, f"'only' must be one of: {', '.join(ReplayOutcome)}.") from None
