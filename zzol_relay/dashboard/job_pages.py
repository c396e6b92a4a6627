"""Show a job's progress, and the stored outcome for each of its letters."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy.exc import SQLAlchemyError
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zzol_relay.base.database.failed_attempts import RETRYING
from zzol_relay.base.database.job_items import Outcome
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.plurals import quantity
from zzol_relay.dashboard.attempts import explain_waits
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.confirmations import RETURNED
from zzol_relay.dashboard.failure_lists import (
    CONSUMERS,
    EVENTS,
    NOUNS,
    RETRIES,
    UNDONE,
    letters_of,
    read_advisor,
    stop_replays,
)
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.jobs import RECORD_WAIT_SECONDS
from zzol_relay.dashboard.pages import Site, actor, redirect
from zzol_relay.dead_letters.job import Job, JobItem, Skip, is_job_id, main_totals
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.dead_letters.sql.jobs import JobStore
from zzol_relay.operations.formatting import parse_number

_BY_AUDIT_PREFIX = {"": EVENTS, "consumer": CONSUMERS, "retries": RETRIES, "undone": UNDONE}
_MAY_HAVE_CALLED = (Outcome.FAILED, Outcome.DISCARDED, Outcome.STOPPED, Outcome.UNKNOWN)
_PAGE_SIZE = 50
_MAX_GROUPS = 50
_MAX_SHOWN_WAITS = 3
_CONSUMERS_FOLLOW_SECONDS = 5.0
"""The page of an outbox replay updates itself this much longer, in case a consumer declines a published event."""
_STALLED_AFTER_SECONDS = 30.0
"""A job in another process is considered stalled if it hasn't committed a batch for this long."""
_POLL_FOR_SECONDS = 3600.0
"""A page stops updating itself this long after its job's last batch."""
_NOT_FOUND = (
    "There is no such job. If it has just started, reload this page. Jobs of releases before 2.0 are only in the audit"
    " log, with their outcome not recorded."
)


@dataclasses.dataclass(slots=True)
class _Result:
    totals: Counter[Outcome] = dataclasses.field(default_factory=Counter)
    skips: Counter[tuple[Skip, str]] = dataclasses.field(default_factory=Counter)
    groups: Sequence[JobItem] = ()
    rows: Sequence[tuple[JobItem, str]] = ()
    """Each item on the page, with a note on it."""
    has_more: bool = False
    stopped_consumers: Sequence[str] = ()
    waits: Sequence[str] = ()
    """Why the first waiting letters are waiting."""
    are_waits_explained: bool = False
    new_dead_letters: tuple[int, int] = (0, 0)
    caution: str = ""


class JobPages:
    """The job page and its stop action."""

    def __init__(self, site: Site) -> None:
        self._site = site

    @property
    def _store(self) -> JobStore:
        return JobStore(self._site.parts.audit.database)

    @property
    def _results(self) -> JobResults:
        return JobResults(self._site.parts.audit.database)

    async def job(self, request: Request, viewer: Viewer) -> Response:
        site = self._site
        only = _parse_outcome(request.query_params.get("only", ""))
        page = min(parse_number(request.query_params.get("page", "")) or 1, 2**31)
        # Read the job before its items, so that a job shown as done never has items missing.
        job = await self._job(request)
        kind = _BY_AUDIT_PREFIX[job.action.rpartition("-")[0]]
        result = await site.fetch(self._read_result, job, kind, only, page)
        now = await site.fetch(site.parts.audit.database.now)
        idle_seconds = (now - (job.active_at or now)).total_seconds()
        is_silent = idle_seconds >= _STALLED_AFTER_SECONDS and not site.jobs.is_local(job.id)
        state = "stalled" if job.state == "running" and is_silent else job.state
        may_change = job.state == "running" or result.totals[Outcome.WAITING] > 0
        size = job.moved + result.totals[Outcome.SKIPPED] if job.expected is None else job.expected
        awaits_consumers = job.action == "replay" and idle_seconds < _CONSUMERS_FOLLOW_SECONDS
        # Read the header last, so that the final update's menu badge counts every event that failed again.
        await site.read_header(request)
        return site.render(
            request, "job.html", viewer, job=job, path=kind, state=state, result=result, size=size,
            title=f"{job.verb.capitalize()} {quantity(size, NOUNS[kind])}", tiles=main_totals(result.totals),
            only=only, page=page, page_size=_PAGE_SIZE, max_groups=_MAX_GROUPS, may_change=may_change,
            returned=RETURNED.get(job.action, ()), list_query=request.query_params.get("list", ""),
            polls=state == "running" or awaits_consumers or (may_change and idle_seconds < _POLL_FOR_SECONDS),
            why_unknown=self._results.why_unknown,
        )  # fmt: skip

    async def stop(self, request: Request, viewer: Viewer, form: Form) -> Response:
        """Request a stop. The job's page says "Stopped" only after the job's process has confirmed it."""
        site = self._site
        id = request.path_params["id"]
        if site.jobs.stop_local(id, actor(viewer)):
            # The job stops even if this write fails. The row only lets other processes show the stop request.
            stored = asyncio.shield(site.fetch(self._store.request_stop, id, actor(viewer)))
            with contextlib.suppress(SQLAlchemyError, HTTPException, TimeoutError):
                await asyncio.wait_for(stored, RECORD_WAIT_SECONDS)
        elif not site.jobs.is_local(id):
            await self._job(request)
            await site.fetch(self._store.request_stop, id, actor(viewer))
        return redirect(request, f"/jobs/{id}", list=form.get("list"))

    async def stop_queued(self, request: Request, viewer: Viewer, form: Form) -> Response:
        """Return the job's replays that are still queued to the dead letters."""
        job = await self._job(request)
        if job.action != "consumer-replay":
            raise HTTPException(400, "Only the replays of consumer dead letters can be taken out of their queue.")
        items = await self._site.fetch(self._results.items, job, Outcome.WAITING, limit=2**31)
        await self._site.fetch(stop_replays, self._site, [item.letter_id for item in items if item.letter_id], viewer)
        return redirect(request, f"/jobs/{job.id}", list=form.get("list"))

    async def _job(self, request: Request) -> Job:
        id = request.path_params["id"]
        job = await self._site.fetch(self._site.jobs.get, self._store, id) if is_job_id(id) else None
        if job is None:
            raise HTTPException(404, _NOT_FOUND)
        return job

    def _read_result(self, job: Job, kind: str, only: Outcome | None, page: int) -> _Result:
        if not job.is_recorded:
            return _Result(skips=job.skipped)
        results = self._results
        totals = results.totals(job)
        items = results.items(job, only, offset=(page - 1) * _PAGE_SIZE, limit=_PAGE_SIZE + 1)
        first_waiting = results.items(job, Outcome.WAITING, limit=_PAGE_SIZE) if totals[Outcome.WAITING] else []
        waiting = [*first_waiting, *(item for item in items if item.outcome is Outcome.WAITING)]
        waits = explain_waits(self._site.parts, self._site.settings, waiting)
        result = _Result(totals, rows=self._with_notes(kind, items[:_PAGE_SIZE], waits))
        result.has_more = len(items) > _PAGE_SIZE
        result.waits = list(dict.fromkeys(waits.values()))[:_MAX_SHOWN_WAITS]
        result.are_waits_explained = all(item.letter_id in waits for item in waiting)
        if job.action in ("replay", "retries-retry"):
            result.new_dead_letters = results.new_dead_letters(job)
        if totals[Outcome.SKIPPED]:
            result.skips = results.skips(job)
        if totals[Outcome.WAITING]:
            awaited = results.awaited_consumers(job)
            result.stopped_consumers = results.stopped(awaited, self._site.settings.heartbeat_interval)
        elif job.state != "running" and totals.total() > 1:
            # This reads every item, so leave it out for as long as the page updates itself.
            result.groups = results.groups(job)
        if unsettled := [item for item in (*items, *result.groups) if item.outcome in _MAY_HAVE_CALLED]:
            event_id = unsettled[0].event_id if totals.total() == 1 else None
            result.caution = read_advisor(self._site).caution({item.consumer for item in unsettled}, event_id)
        return result

    def _with_notes(
        self, kind: str, items: Sequence[JobItem], waits: Mapping[int | None, str]
    ) -> list[tuple[JobItem, str]]:
        """Add the texts that jobs don't store, for as long as the letters and the inbox have them."""
        numbers = [item.letter_id for item in items if item.outcome is not Outcome.DISCARDED]
        letters = {each.id: each for each in letters_of(self._site, kind).store.by_row_numbers(numbers)}
        rejections = self._results.rejections(items)
        return [
            (item, waits.get(item.letter_id) or _note(item, letters.get(item.letter_id), rejections)) for item in items
        ]


def job_routes(site: Site) -> list[Route]:
    jobs = JobPages(site)
    return [
        Route("/jobs/{id}", site.page(jobs.job, load_header=False)),
        Route("/jobs/{id}/request-stop", site.action(jobs.stop), methods=["POST"]),
        Route("/jobs/{id}/stop-queued", site.action(jobs.stop_queued), methods=["POST"]),
    ]


def _note(item: JobItem, letter: Any, rejections: dict[tuple[str, Any], str]) -> str:
    if item.outcome is Outcome.REJECTED:
        return rejections.get((item.consumer, item.event_id), "")
    if item.reason is Skip.FINISHED and letter is not None:
        return f"{item.explanation} ({letter.status.lower()})"
    if item.explanation or letter is None or item.outcome in (Outcome.SUCCEEDED, Outcome.COMPENSATED):
        return item.explanation
    if item.outcome is Outcome.WAITING:
        return ""
    if letter.status in (Status.DEAD_LETTER, RETRYING):
        return f"Latest error: {letter.last_error}"
    return "" if item.outcome is Outcome.UNKNOWN else "It has since left the list."


def _parse_outcome(text: str) -> Outcome | None:
    try:
        return Outcome(text) if text else None
    except ValueError:
        raise HTTPException(400, f"'only' must be one of: {', '.join(Outcome)}.") from None
