"""Shows the progress of a job, and what became of each dead letter."""

from __future__ import annotations

import copy
import time
from collections.abc import Sequence
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.base.database.failures.failed_attempts import RETRYING
from zzol_relay.base.database.row_status import UNPUBLISHED, Status
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.failure_lists import CONSUMERS, EVENTS, RETRIES, UNDONE, ListPages
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.jobs import first_entry
from zzol_relay.dashboard.pages import Site, root
from zzol_relay.operations.formatting import parse_number

_BY_AUDIT_PREFIX = {"consumer": CONSUMERS, "retries": RETRIES, "undone": UNDONE}
_PAGE = 50
_AUDITED = 200
"""Audit entries that are searched for those of a job. Each covers up to 500 dead letters."""
_FOLLOWED = 120.0
"""Seconds after the end of a job in which its page still follows the replayed events."""


class JobPages:
    """The progress of a job, and what became of each dead letter."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def job(self, request: Request, viewer: Viewer) -> Response:
        """The page of a job. If another process runs it, the page shows what the audit knows."""
        id = request.path_params["id"]
        above = first_entry(id)
        if above is None:
            raise HTTPException(404, "There is no such job.")
        # Copied before the audit is read: if the job is done by now, the audit has all its entries.
        job = copy.copy(self._site.jobs.get(id))
        entries = await self._site.ask(self._site.parts.audit.tagged, id, above=above, limit=_AUDITED)
        if job is None and not entries:
            raise HTTPException(404, "This process does not know the job, and the audit has no entry of it.")
        prefix, _, action = entries[0].action.rpartition("-") if entries else ("", "", "")
        kind = job.kind if job else _BY_AUDIT_PREFIX.get(prefix, EVENTS)
        ids = _ids(entries)
        pages = max(1, -(-len(ids) // _PAGE))
        number = min(parse_number(request.query_params.get("page", "")) or 1, pages)
        results = await self._results(kind, ids[(number - 1) * _PAGE : number * _PAGE])
        statuses = [letter.status for _, letter, _ in results if letter is not None]
        waiting = sum(status in (*UNPUBLISHED, RETRYING) for status in statuses)
        recent = job is not None and (job.ended is None or time.time() - job.ended < _FOLLOWED)
        running = job is not None and job.state == "running"
        return self._site.render(
            request, "job.html", viewer, job=job, id=id, path=kind, results=results,
            moved=job.moved if job else sum(entry.affected for entry in entries),
            title=job.title if job else action.capitalize(),
            actor=job.actor if job else entries[0].actor,
            total=len(ids), page=number, pages=pages, polls=running or (waiting > 0 and recent),
            waiting=waiting, failed=statuses.count(Status.DEAD_LETTER),
        )  # fmt: skip

    async def stop(self, request: Request, viewer: Viewer, form: Form) -> Response:
        id = request.path_params["id"]
        self._site.jobs.stop(id)
        return RedirectResponse(f"{root(request)}/jobs/{id}", 303)

    async def _results(self, kind: str, ids: Sequence[Any]) -> Sequence[tuple[Any, Any, str | None]]:
        """For each id: the dead letter as it is now (None if it was deleted), and its error or its entry in Redis."""
        pages = ListPages(self._site, kind)
        parsed = [pages.parse_id(id) for id in ids]
        found = await self._site.ask(pages.letters.store.find, parsed)
        return [(id, found.get(id), _note(found.get(id))) for id in parsed]


def job_routes(site: Site) -> list[Route]:
    jobs = JobPages(site)
    return [
        Route("/jobs/{id}", site.page(jobs.job)),
        Route("/jobs/{id}/stop", site.action(jobs.stop), methods=["POST"]),
    ]


def _note(letter: Any) -> str | None:
    if letter is None:
        return None
    # A replay resets the attempts. Until one fails, the error is from before the replay.
    failed_again = letter.status in UNPUBLISHED and getattr(letter, "retry_count", 0) > 0
    if letter.status in (Status.DEAD_LETTER, RETRYING) or failed_again:
        return str(letter.last_error)
    return getattr(letter, "stream_entry_id", None)


def _ids(entries: Sequence[AuditEntry]) -> list[Any]:
    found: dict[Any, None] = {}
    for entry in entries:
        found.update(dict.fromkeys(entry.detail.get("ids") or entry.detail.get("event_ids") or ()))
    return list(found)
