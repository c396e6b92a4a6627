"""The audit log's page."""

from __future__ import annotations

from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.pages import Site
from zzol_relay.dashboard.typed_text import trim
from zzol_relay.dead_letters.audit_log import read_log
from zzol_relay.dead_letters.job import describe_letters
from zzol_relay.dead_letters.sql.job_results import MAX_SEARCHED_JOBS, JobResults, PastAction
from zzol_relay.operations.filter_words import describe_filter, readable_time
from zzol_relay.operations.find import unquote_id
from zzol_relay.operations.formatting import parse_event_id, parse_number

_PAGE_SIZE = 50
_MAX_SEARCHED_ENTRIES = 1000
_TIME_DETAILS = ("since", "until", "found_at")
_JOB_VERBS = ("replay", "retry", "discard")


class AuditPage:
    """Lists the newest entries, or everything that operators have done with one event or channel."""

    def __init__(self, site: Site) -> None:
        self._site = site

    async def show(self, request: Request, viewer: Viewer) -> Response:
        audit = self._site.parts.audit
        below = parse_number(request.query_params.get("below", ""))
        wanted = unquote_id(trim(request.query_params.get("event", "")))[:200]
        actor = trim(request.query_params.get("actor", ""))[:200]
        event_id = parse_event_id(wanted)
        entries: list[AuditEntry] = []
        actions: list[PastAction] = []
        next_page = None
        if not wanted:
            entries, next_page = await self._site.fetch(read_log, audit, below=below, limit=_PAGE_SIZE, actor=actor)
        elif event_id is None:
            actions = await self._site.fetch(JobResults(audit.database).of_channel, wanted)
        else:
            actions = await self._site.fetch(JobResults(audit.database).of_event, event_id)
            jobs = {each.job.id for each in actions}
            mentions = await self._site.fetch(audit.entries_for_event, event_id, _MAX_SEARCHED_ENTRIES)
            entries = [entry for entry in reversed(mentions) if entry.detail.get("job") not in jobs]
        if wanted:
            actions = [each for each in actions if actor.lower() in each.job.actor.lower()]
            entries = [entry for entry in entries if actor.lower() in entry.actor.lower()]
        return self._site.render(
            request, "audit.html", viewer, entries=[(entry, _split_detail(entry)) for entry in entries],
            wanted=wanted, event_id=event_id, actions=actions, begins=below is None and not wanted,
            searched=_MAX_SEARCHED_ENTRIES, searched_jobs=MAX_SEARCHED_JOBS,
            actor=actor, next=next_page,
        )  # fmt: skip


def _filter_in_words(fields: dict[str, Any], letters: list[dict[str, Any]]) -> str:
    """Describe a filter without the IDs of its cause and group, which the dashboard shows nowhere else."""
    words = [describe_filter({name: value for name, value in fields.items() if name not in ("cause", "group")})]
    if "cause" in fields:
        name = letters[0]["cause"] if letters else ""
        words.append(f"caused by {name}" if name else "one selected cause")
    if "group" in fields:
        words.append("one group of similar errors")
    return ", ".join(filter(None, words))


def _split_detail(entry: AuditEntry) -> dict[str, Any]:
    """Split an audit entry's ``detail`` into the parts that the template shows."""
    detail = entry.detail
    known = ("event_ids", "ids", "filter", "job", "letters")
    rest = {
        name: value for name, value in detail.items() if name not in known and value is not None and value is not False
    }
    fields = detail.get("filter")
    letters = detail.get("letters") or []
    return {
        "event_ids": list(detail.get("event_ids") or ()),
        "ids": list(detail.get("ids") or ()),
        "all": isinstance(fields, dict),
        "filter": _filter_in_words(fields, letters) if isinstance(fields, dict) else "",
        "letters": [describe_letters(group) for group in letters],
        "job": detail.get("job"),
        "is_job": entry.action.endswith(_JOB_VERBS),
        "rest": {name: readable_time(value) if name in _TIME_DETAILS else value for name, value in rest.items()},
    }
