"""Confirm and start a replay, retry or discard.

An action applies to the selected rows, to the results of a payload search or an earlier job, or to all rows that
match a filter. The confirmation page changes nothing, so it is an ordinary URL that Back can return to. Its form
records what the operator saw: the time, the number of rows, and where possible the rows themselves. It also chooses the
job's ID, so sending it twice leads to the same job.
"""

from __future__ import annotations

import dataclasses
import math
import uuid
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple, cast
from urllib.parse import urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zzol_relay.base.database.job_items import Outcome
from zzol_relay.dashboard.attempts import attempt_limits
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.failure_lists import (
    CONSUMERS,
    EVENTS,
    NOUNS,
    RETRIES,
    RETRY_ACTIONS,
    SEARCH_SECONDS,
    UNDONE,
    ListPages,
    Query,
    letters_of,
    read_advisor,
)
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.jobs import Busy
from zzol_relay.dashboard.login import local_path
from zzol_relay.dashboard.pages import Site, actor, redirect, root
from zzol_relay.dashboard.searches import EXPIRED, search_text
from zzol_relay.dead_letters.api import run_job
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.job import Action, Job, Skip, is_job_id, new_job_id
from zzol_relay.dead_letters.messages import fold
from zzol_relay.dead_letters.sql.error_groups import FIRST_KEYLESS_ID
from zzol_relay.dead_letters.sql.failure_list import PreviewCount, freeze
from zzol_relay.dead_letters.sql.job_results import JobResults
from zzol_relay.operations.advice import Outlook
from zzol_relay.operations.diagnosis.disagreements import deployment_settings
from zzol_relay.operations.formatting import parse_number, parse_time

_MAX_COUNTED_ROWS = 100_000
"""The preview stops counting after this many dead letters, if many of them match."""
_MAX_SLOWLY_COUNTED_ROWS = 25_000
"""A lower counting limit for slower filters: by cause, or by an error group that ignores keys."""
_MAX_READ_ROWS = 5_000
"""The maximum number of events whose errors a preview lists."""
_MAX_SELECTED_ROWS = 500
_MAX_PINNED_ROWS = 10_000
"""A confirmation form names up to this many letters by row number. More could exceed the size limit for forms."""
_MAX_NAMED_LETTERS = 5
RETURNED = {"consumer-replay": (Outcome.DECLINED, Outcome.HELD), "replay": (Outcome.SKIPPED, Outcome.HELD)}
"""For each kind of job, the outcomes of letters that it left in their list untried. Its page offers to replay them."""


@dataclasses.dataclass(slots=True)
class _Preview:
    """What an action would cover. ``fields`` pins that selection in the confirmation form."""

    counted: PreviewCount
    which: Sequence[Any] | DeadLetterFilter
    errors: Sequence[str]
    fields: list[tuple[str, Any]]
    named: Sequence[Any] = ()
    """The letters that the page names."""
    skips: Counter[tuple[Skip, str]] = dataclasses.field(default_factory=Counter)
    spared: int = 0
    """The number of retries that only a selection can discard."""


class _Attempts(NamedTuple):
    """What "Retry now" would do. ``used`` and ``limit`` describe the first retry, and ``behind`` the named ones."""

    used: int
    limit: int | None
    last: int
    """The number of retries that have only one attempt left."""
    behind: Mapping[uuid.UUID, int]


class Confirmations:
    """The confirmation page of one list, and the action behind it."""

    def __init__(self, site: Site, kind: str) -> None:
        self._site = site
        self._kind = kind

    @property
    def _store(self) -> Any:
        return letters_of(self._site, self._kind).store

    async def preview(self, request: Request, viewer: Viewer) -> Response:
        """Show which rows the action affects, their errors, and what will happen to them."""
        site = self._site
        values = request.query_params
        action, scope = self._parse_do(values.get("do", ""))
        query = Query(values)
        text = search_text(request) if scope == "found" else ""
        now = await site.fetch(self._store.now)
        if scope == "selected":
            preview = await site.fetch(self._preview_selected, action, self._parse_ids(values.getlist("id")))
        elif scope == "matching":
            _refuse_search(values)
            preview = await site.fetch(self._preview_matching, action, query, now, values.get("count") == "all")
        elif "of_job" in values:
            preview = await site.fetch(self._preview_found, action, await site.fetch(self._letters_of_job, values))
        elif text:
            matches = await site.fetch(ListPages(site, self._kind).search_payloads, text, values)
            preview = await site.fetch(self._preview_found, action, matches.numbers)
        else:
            raise HTTPException(410, EXPIRED)
        cause = None
        if "cause" in query.given and preview.counted.first_rows:
            cause = await site.fetch(self._store.cause_of, preview.counted.first_rows[0])
        sample = await site.live.latest()
        settings = deployment_settings(sample, site.settings)
        running = [each for each in sample.instances if not each.is_silent(settings.heartbeat_interval)]
        outlook = Outlook(notes=[])
        if self._kind != UNDONE and preview.counted.number:
            advisor = await site.fetch(read_advisor, site)
            counted = preview.counted
            outlook = await site.fetch(
                advisor.outlook, self._store, action, preview.which, limit=counted.number, scan_limit=counted.scanned
            )
        attempts = None
        if action == "retry":
            limits = attempt_limits(each.heartbeat for each in running)
            attempts = await site.fetch(self._attempts, preview, limits, settings.on_dead_letter == "block")
        back = self._page_before(request, query)
        # The job's page leads back to the list as the operator had filtered it.
        list_query = urlsplit(back).query if urlsplit(back).path == f"/{self._kind}" else values.get("list", "")
        fields = [("do", values["do"]), ("job", new_job_id()), ("expected", preview.counted.number)]
        fields += [("at", now.isoformat()), ("list", list_query), *query.given.items()]
        fields += preview.fields
        if self._kind == CONSUMERS and 0 < len(outlook.overtaken) <= _MAX_PINNED_ROWS:
            fields.append(("overtaken", _join(outlook.overtaken)))
        return site.render(
            request, "preview.html", viewer, path=self._kind, noun=NOUNS[self._kind], action=action, scope=scope,
            query=query, text=text, preview=preview, counted=preview.counted, messages=fold(preview.errors),
            cause=cause, outlook=outlook, attempts=attempts, fields=fields, back=back,
            count_all=query.to_query_string(do=values["do"], count="all", back=back),
            wants_older=values.get("only") in (Outcome.HELD, Outcome.SKIPPED),
            worker=any("worker" in each.role and each.redis_standing != "retired" for each in running),
            redis=sample.redis_error is None, policy=settings.on_dead_letter, retention=settings.retention,
            inbox_retention=settings.inbox_retention,
        )  # fmt: skip

    async def act(self, request: Request, viewer: Viewer, form: Form) -> Response:
        site = self._site
        letters = letters_of(site, self._kind)
        action, scope = self._parse_do(form.get("do"))
        job = self._store.new_job(action, actor(viewer), id=form.get("job") or new_job_id())
        if not is_job_id(job.id):
            raise HTTPException(400, "The job's ID is invalid.")
        if form.get("at") or (self._kind == RETRIES and scope == "matching"):
            job.seen_at = parse_time(form.get("at")).replace(tzinfo=None)
        which = await site.fetch(self._confirmed, job, scope, form)
        # Limit the action to the previewed count, because the operator hasn't confirmed newer dead letters.
        job.expected = parse_number(form.get("expected")) if isinstance(which, DeadLetterFilter) else len(which)
        if not job.expected or job.expected >= 2**31:
            raise HTTPException(400, "No events are selected.")
        out_of_order: list[int] = []
        if self._kind == CONSUMERS and action == "replay" and form.get("out_of_order"):
            # The permission covers only the overtaken letters, so that no other can pass an older one that fails again.
            out_of_order = _parse_numbers(form.get("overtaken")) or await site.fetch(self._store.overtaken, which)
        if action == "replay" and form.get("with_older"):
            advisor = await site.fetch(read_advisor, site)
            which, job.detail = await site.fetch(advisor.add_older, self._store, which, job.expected)
            if not isinstance(which, DeadLetterFilter):
                job.expected = len(which)

        def work() -> None:
            try:
                run_job(letters, job, which, limit=job.expected, out_of_order=out_of_order)
            finally:
                site.live.expire()

        try:
            await site.fetch(site.jobs.start, self._store.jobs, job, work)
        except Busy as busy:
            return site.render(request, "busy.html", viewer, status=409, id=busy.id)
        return redirect(request, f"/jobs/{job.id}", list=form.get("list"))

    def _preview_selected(self, action: Action, ids: Sequence[Any]) -> _Preview:
        found = self._store.find(ids)
        movable = [id for id in ids if id in found and self._store.why_closed(action, found[id]) is None]
        letters = [found[id] for id in movable]
        return _Preview(
            counted=PreviewCount(len(movable), exact=True, first_rows=[letter.id for letter in letters]),
            which=movable,
            errors=self._errors(letters),
            fields=[*(("id", id) for id in movable), *self._causes_field(movable)],
            named=(letters or list(found.values()))[:_MAX_NAMED_LETTERS],
            skips=self._store.explain_closed(action, list(found.values()))
            + _skips(Skip.MISSING, len(ids) - len(found)),
        )

    def _letters_of_job(self, values: Mapping[str, str]) -> list[int]:
        """Return the row numbers of the letters that an earlier replay has left in the list, with one outcome."""
        job = self._store.jobs.get(values["of_job"]) if is_job_id(values["of_job"]) else None
        replay = self._store.new_job("replay", "").action
        if job is None or job.action != replay or values.get("only") not in RETURNED.get(replay, ()):
            raise HTTPException(404, "There is no such job.")
        items = JobResults(self._site.parts.audit.database).items(job, Outcome(values["only"]), limit=_MAX_PINNED_ROWS)
        return [item.letter_id for item in items if item.letter_id and item.reason in (None, Skip.BLOCKED)]

    def _preview_found(self, action: Action, numbers: Sequence[int]) -> _Preview:
        store = self._store
        movable = store.movable_among(numbers, action)
        spared = len(numbers) - len(movable) if self._kind == RETRIES else 0
        exhausted = store.find(store.exhausted(store.ids_of(movable))) if action == "replay" else {}
        movable = sorted(set(movable).difference(letter.id for letter in exhausted.values()))
        letters = store.by_row_numbers(movable[:_MAX_READ_ROWS])
        return _Preview(
            counted=PreviewCount(len(movable), exact=True, first_rows=movable),
            which=store.ids_of(movable),
            errors=self._errors(letters),
            fields=self._pin(movable),
            named=letters[:_MAX_NAMED_LETTERS],
            skips=_skips(Skip.EXHAUSTED, len(exhausted)),
            spared=spared,
        )

    def _preview_matching(self, action: Action, query: Query, now: datetime, counts_all: bool) -> _Preview:
        store = self._store
        wanted = freeze(query.filter(), now)
        if self._kind == UNDONE:
            return _Preview(PreviewCount(store.count(wanted).number, exact=True), wanted, errors=[], fields=[])
        scan_limit = None if counts_all else self._count_limit(query)
        seconds = math.inf if scan_limit is None else SEARCH_SECONDS
        counted, errors = store.preview(
            action, wanted, max_errors=_MAX_READ_ROWS, scan_limit=scan_limit, seconds=seconds
        )
        preview = _Preview(counted, wanted, errors, fields=[], skips=_skips(Skip.EXHAUSTED, counted.exhausted))
        if len(counted.first_rows) == counted.number:
            preview.fields = self._pin(counted.first_rows)
        elif self._kind == RETRIES and counted.number <= _MAX_PINNED_ROWS:
            preview.fields = self._pin(sorted(store.movable_rows(action, wanted, limit=counted.number)))
        if counted.number <= _MAX_NAMED_LETTERS:
            preview.named = store.by_row_numbers(counted.first_rows)
        if self._kind == RETRIES and action == "discard":
            preview.spared = store.count_spared(wanted, scan_limit=counted.scanned)
        return preview

    def _attempts(self, preview: _Preview, limits: Mapping[str, int], blocks: bool) -> _Attempts | None:
        retries = self._store.attempts_used(preview.counted.first_rows)
        if not retries:
            return None
        of_outbox = [letter.event_id for letter in preview.named if not letter.consumer]
        first_consumer, first_used = retries[0]
        return _Attempts(
            used=first_used,
            limit=limits.get(first_consumer),
            last=sum(used + 1 >= limits.get(consumer, math.inf) for consumer, used in retries),
            behind=self._store.unpublished_predecessors(of_outbox, blocks=blocks),
        )

    def _pin(self, rows: Sequence[int]) -> list[tuple[str, Any]]:
        return [("rows", _join(rows)), *self._causes_field(rows)]

    def _causes_field(self, rows: Sequence[int]) -> list[tuple[str, Any]]:
        """Retries keep failing while the page is open, so only a new cause counts as a change."""
        if self._kind != RETRIES:
            return []
        codes = self._store.cause_codes(rows)
        return [("causes", _join(codes.get(number, 0) for number in rows))]

    def _confirmed(self, job: Job, scope: str, form: Form) -> Sequence[Any] | DeadLetterFilter:
        """Return what the confirmation form selects. Add the retries that have changed since to ``job``."""
        store = self._store
        rows = self._parse_ids(form.all("id")) if scope == "selected" else _parse_numbers(form.get("rows"))
        if self._kind == RETRIES:
            job.changed = store.with_other_cause(dict(zip(rows, _parse_numbers(form.get("causes")), strict=False)))
        if job.verb == "retry" and job.seen_at is not None:
            # Two operators who see the same failure must not use up two attempts.
            job.changed |= store.jobs.retried_since(job.seen_at)
        if scope == "selected":
            return rows
        if scope == "found":
            job.changed |= frozenset(rows).difference(store.movable_among(rows, job.verb))
            return list(store.ids_of(rows))
        _refuse_search(form)
        wanted = Query({name: form.get(name) for name in Query.NAMES}).filter()
        if job.seen_at is None:
            return wanted
        return dataclasses.replace(freeze(wanted, job.seen_at), only_rows=frozenset(rows) if form.all("rows") else None)

    def _errors(self, letters: Sequence[Any]) -> list[str]:
        return [] if self._kind == UNDONE else [each.last_error or "" for each in letters]

    def _count_limit(self, query: Query) -> int | None:
        """Return the preview's default scan limit, or None if an index makes a full count cheap."""
        is_indexed = self._kind != RETRIES and query.given.keys() <= {"consumer"}
        if is_indexed:
            return None
        is_slow = "cause" in query.given or (query.filter().group or 0) >= FIRST_KEYLESS_ID
        return _MAX_SLOWLY_COUNTED_ROWS if is_slow else _MAX_COUNTED_ROWS

    def _page_before(self, request: Request, query: Query) -> str:
        """Return the path that Cancel leads to: the page that the operator came from, or else the filtered list."""
        source = urlsplit(request.query_params.get("back") or request.headers.get("referer", ""))
        path = source.path if "back" in request.query_params else source.path.removeprefix(root(request))
        if path.startswith((f"/{self._kind}", "/events/", "/jobs/")) and not path.endswith("/preview"):
            return local_path(f"{path}?{source.query}" if source.query else path)
        return f"/{self._kind}?{query.to_query_string(search=request.query_params.get('search'))}"

    def _parse_do(self, do: str) -> tuple[Action, str]:
        name, _, scope = do.partition("-")
        if name not in (RETRY_ACTIONS[self._kind], "discard") or scope not in ("selected", "matching", "found"):
            raise HTTPException(400, "This form asks for an unknown action.")
        return cast(Action, name), scope

    def _parse_ids(self, texts: Sequence[str]) -> list[Any]:
        if len(texts) > _MAX_SELECTED_ROWS:
            raise HTTPException(400, f"You can select up to {_MAX_SELECTED_ROWS} events. For more, use a filter.")
        try:
            return list(dict.fromkeys(uuid.UUID(text) if self._kind == EVENTS else int(text) for text in texts))
        except ValueError:
            raise HTTPException(400, "One of the IDs is invalid.") from None


def confirmation_routes(site: Site) -> list[Route]:
    routes = []
    for kind in NOUNS:
        pages = Confirmations(site, kind)
        routes.append(Route(f"/{kind}/preview", site.confirmation(pages.preview)))
        routes.append(Route(f"/{kind}/act", site.action(pages.act), methods=["POST"]))
    return routes


def _refuse_search(values: Mapping[str, str] | Form) -> None:
    if values.get("payload") or values.get("search"):
        raise HTTPException(400, "Search for the payload text first, then act on the results.")


def _skips(reason: Skip, number: int) -> Counter[tuple[Skip, str]]:
    return +Counter({(reason, ""): number})


def _join(numbers: Any) -> str:
    return " ".join(map(str, numbers))


def _parse_numbers(text: str) -> list[int]:
    numbers = [parse_number(each) for each in text.split()]
    if None in numbers:
        raise HTTPException(400, "One of the IDs is invalid.")
    return [number for number in numbers if number is not None]
