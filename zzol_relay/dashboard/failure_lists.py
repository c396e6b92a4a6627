"""Pages that list dead letters, retries and undone events, and apply bulk actions to them.

An action applies to the selected rows, or to all rows that match a cause, an error group or a filter. A preview first
shows the number of affected rows and their errors. A background job then runs the action, and the job's page shows each
row's outcome.

In this module, *letters* means the rows of any of these lists.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import uuid
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, cast
from urllib.parse import urlencode

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from zzol_relay.base.deployment.pauses import Pause
from zzol_relay.base.errors import ConfigurationError, InvalidEventError
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.jobs import Busy
from zzol_relay.dashboard.messages import fold
from zzol_relay.dashboard.pages import Site, root
from zzol_relay.dashboard.payloads import Payloads
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.error_causes import CauseSummary
from zzol_relay.dead_letters.sql.error_groups import FIRST_KEYLESS_ID
from zzol_relay.dead_letters.sql.failure_list import (
    MAX_REPLAYS,
    Action,
    CauseFilter,
    ListCursor,
    Order,
    Page,
    PreviewCount,
    freeze,
)
from zzol_relay.operations.compared_settings import consumers_that_apply_replays
from zzol_relay.operations.diagnosis import is_silent
from zzol_relay.operations.diagnosis.disagreements import deployment_settings
from zzol_relay.operations.formatting import format_payload, parse_duration, parse_number, parse_time
from zzol_relay.operations.results import Retry

# The kinds of list. Each value is also the list's URL path.
EVENTS = "dead-letters"
"""Events that could not be published."""
CONSUMERS = "consumer-dead-letters"
"""Events that a consumer has given up on."""
RETRIES = "retries"
"""Events that will be tried again."""
UNDONE = "undone"
"""Events whose commits the database has lost."""
_NOUNS = {EVENTS: "dead letter", CONSUMERS: "consumer dead letter", RETRIES: "failing event", UNDONE: "undone event"}
_RETRY_ACTIONS = {EVENTS: "replay", CONSUMERS: "replay", RETRIES: "retry", UNDONE: None}
"""The action that each list offers in addition to discarding."""

_PAGE_SIZE = 50
_MAX_SCANNED_ROWS = 10_000
"""Maximum number of rows that one payload search scans."""
_SEARCH_SECONDS = 10.0
"""Time limit for a filter or preview query, after which the page offers to continue."""
_MAX_COUNTED_ROWS = 100_000
"""The preview stops counting after this many dead letters, if many of them match."""
_MAX_SLOWLY_COUNTED_ROWS = 25_000
"""A lower counting limit for slower filters: by cause, or by an error group that ignores keys."""
_CAUSES_PER_PAGE = 8
_MAX_GROUPED_ROWS = 5_000
"""The sample size for grouping by cause, and the maximum number of events whose errors a preview lists."""
_MAX_SELECTED_ROWS = 500
_MAX_PINNED_RETRIES = 10_000
"""A confirmation form names up to this many retries by row number. More could exceed the size limit for forms."""


class Query:
    """A filter as text, as it appears in URLs and forms."""

    NAMES = (
        "channel",
        "type",
        "error",
        "older_than",
        "newer_than",
        "consumer",
        "cause",
        "group",
    )

    def __init__(self, values: Mapping[str, str]) -> None:
        self.values = {name: values.get(name, "").strip()[:200] for name in self.NAMES}
        self.given = {name: value for name, value in self.values.items() if value}

    def filter(self) -> DeadLetterFilter:
        """Parse the filter. Raises ``ConfigurationError`` or ``InvalidEventError`` if a value is invalid."""
        fields: dict[str, Any] = {
            name: parse_duration(text) if name.endswith("_than") else text for name, text in self.given.items()
        }
        for name in fields.keys() & {"cause", "group"}:
            fields[name] = parse_number(fields[name])
            if fields[name] is None:
                raise ConfigurationError(f"{name} is not a number")
        cause = fields.pop("cause", None)
        wanted = DeadLetterFilter(**fields)
        return wanted if cause is None else CauseFilter(cause=cause, **wanted.given())

    def to_query_string(self, **more: str | None) -> str:
        return urlencode(self.given | {name: value for name, value in more.items() if value})


@dataclasses.dataclass(frozen=True, slots=True)
class _Choice:
    """The action that a form requests, and whether it applies to the selected rows or to all that match the filter."""

    action: Action
    selected: bool
    ids: list[Any]
    query: Query
    spared: int = 0
    """The number of payload search results that the action doesn't apply to."""
    exhausted: int = 0
    """The number of selected dead letters that have reached the replay limit. They are excluded from ``ids``."""
    found: Sequence[int] = ()
    """The row numbers of the payload search results that the action applies to."""


class ListPages:
    """The pages of one list."""

    def __init__(self, site: Site, kind: str) -> None:
        self._site = site
        self._kind = kind
        self._by_consumer = kind in (CONSUMERS, RETRIES)
        self._retry_action = _RETRY_ACTIONS[kind]

    @property
    def letters(self) -> Any:
        parts = self._site.parts
        lists = {
            EVENTS: parts.dead_letters,
            CONSUMERS: parts.consumer_dead_letters,
            RETRIES: parts.retries,
            UNDONE: parts.undone_events,
        }
        return lists[self._kind]

    @property
    def _payloads(self) -> Payloads:
        return Payloads(self.letters.store, self._site.shows_payload)

    async def list(self, request: Request, viewer: Viewer) -> Response:
        return await self._show(request, viewer, request.query_params, text="")

    async def search(self, request: Request, viewer: Viewer, form: Form) -> Response:
        """Handle the filter form. It uses POST to keep payload search text out of URLs, and so out of access logs."""
        values = {name: form.get(name) for name in (*Query.NAMES, "order", "after", "offset")}
        text = form.get("payload").strip()
        if not text:
            address = Query(values).to_query_string(order=values["order"])
            return RedirectResponse(f"{root(request)}/{self._kind}?{address}", 303)
        return await self._show(request, viewer, values, text=text)

    async def _show(self, request: Request, viewer: Viewer, values: Mapping[str, str], *, text: str) -> Response:
        # The two dead letter lists show exact totals in their tabs.
        await self._site.read_header(request, exact=self._kind in (EVENTS, CONSUMERS))
        fetch = self._site.fetch
        store = self.letters.store
        query = Query(values)
        order: Order = "oldest" if values.get("order") == "oldest" else "newest"
        after = self._position(values.get("after", ""))
        offset = parse_number(values.get("offset", "")) or 0
        page: Page[Any] = Page([], None, True)
        summary = CauseSummary([])
        matches = None
        error = ""
        try:
            row_filter = query.filter()
        except (ConfigurationError, InvalidEventError) as invalid:
            error = str(invalid)
        else:
            if text:
                matches = await fetch(
                    self._payloads.search, text, row_filter, order=order, after=after, scan_limit=_MAX_SCANNED_ROWS
                )
                letters = await fetch(store.by_row_numbers, matches.numbers[offset : offset + _PAGE_SIZE])
                page = Page(letters, matches.next, complete=matches.next is None)
            else:
                page = await fetch(
                    store.search, row_filter, order=order, after=after, limit=_PAGE_SIZE, seconds=_SEARCH_SECONDS
                )
                has_errors = self._kind != UNDONE
                if has_errors and len(page.letters) > 1 and after is None and row_filter.group is None:
                    summary = await fetch(
                        store.causes, row_filter, offset=offset, limit=_CAUSES_PER_PAGE, scan_limit=_MAX_GROUPED_ROWS
                    )
        # A sample can miss a consumer that has few events.
        may_miss_consumers = summary.is_estimate and self._by_consumer and "consumer" not in query.given
        by_consumer = await fetch(store.count_by_consumer) if may_miss_consumers else {}
        previews = await fetch(self._payloads.previews, page.letters)
        next_ = f"{page.next.id}@{page.next.key}" if page.next else None
        return self._site.render(
            request, "failure_list.html", viewer, status=400 if error else 200, path=self._kind,
            again=self._retry_action, page=page, query=query, order=order, error=error,
            summary=summary, by_consumer=by_consumer, is_paused=_is_paused,
            previews=previews, searchable=self._site.shows_payloads, text=text, matches=matches,
            offset=offset, page_size=_PAGE_SIZE, cursor=values.get("after", ""), next_cursor=next_,
            begins=after is None, first=query.to_query_string(order=order),
            next=query.to_query_string(order=order, after=next_) if next_ else None,
            other=query.to_query_string(order="newest" if order == "oldest" else "oldest"),
        )  # fmt: skip

    async def entry(self, request: Request, viewer: Viewer) -> Response:
        """Show one consumer dead letter."""
        id = request.path_params["id"]
        entry = (await self._site.fetch(self.letters.store.find, [id], payloads=True)).get(id)
        if entry is None:
            raise HTTPException(404, "This dead letter was not found. The cleanup deletes handled and discarded ones.")
        shown = self._site.shows_payload(entry.event_type)
        fields = {name: value.decode(errors="replace") for name, value in entry.fields.items() if name != "data"}
        data = entry.fields.get("data")
        failures = await self._site.fetch(self._site.parts.events.failures, entry.event_id) if entry.event_id else []
        return self._site.render(
            request, "entry.html", viewer, entry=entry, fields=fields if shown else None,
            failure=next((each for each in failures if each.consumer == entry.consumer), None),
            payload=format_payload(data) if data is not None and shown else None,
        )  # fmt: skip

    async def undone(self, request: Request, viewer: Viewer) -> Response:
        """Show one undone event with its data."""
        id = request.path_params["id"]
        event = (await self._site.fetch(self.letters.store.find, [id], payloads=True)).get(id)
        if event is None:
            raise HTTPException(404, "This undone event was not found. The cleanup deletes discarded ones.")
        payload = format_payload(event.payload) if self._site.shows_payload(event.event_type) else None
        return self._site.render(request, "undone.html", viewer, event=event, payload=payload)

    async def preview(self, request: Request, viewer: Viewer, form: Form) -> Response:
        """Show the confirmation page: how many rows the action affects, their errors, and what will happen to them."""
        choice = await self._choice(form)
        now = await self._site.fetch(self.letters.store.now)
        scan_limit = None if choice.selected or form.get("count") == "all" else self._count_limit(choice.query)
        counted, errors = await self._site.fetch(self._covered, choice, now, scan_limit)
        cause = None
        if "cause" in choice.query.given and counted.first_id is not None:
            cause = await self._site.fetch(self.letters.store.cause_of, counted.first_id)
        spared = choice.spared
        if self._kind == RETRIES and choice.action == "discard" and not choice.selected:
            count_spared = self._site.parts.retries.store.count_spared
            wanted = freeze(choice.query.filter(), now)
            spared = await self._site.fetch(count_spared, wanted, scan_limit=counted.scanned)
        await self._site.read_header(request)
        sample = await self._site.live.latest()
        settings = deployment_settings(sample, self._site.settings)
        running = [each for each in sample.instances if not is_silent(each, settings)]
        has_worker = any("worker" in each.role and each.redis_standing != "retired" for each in running)
        overtaken = 0
        if self._kind == CONSUMERS and choice.action == "replay":
            overtaken = await self._site.fetch(
                self.letters.store.count_overtaken,
                choice.ids if choice.selected else freeze(choice.query.filter(), now),
                except_for=consumers_that_apply_replays(each.heartbeat for each in running),
                scan_limit=counted.scanned,
            )
        fields = [
            ("do", form.get("do")),
            ("expected", str(counted.number)),
            ("at", now.isoformat()),
            *choice.query.given.items(),
        ]
        if form.get("do").endswith("-found"):
            fields.append(("found", " ".join(map(str, choice.found))))
        elif self._kind == RETRIES and not choice.selected and 0 < counted.number <= _MAX_PINNED_RETRIES:
            movable_rows = self._site.parts.retries.store.movable_rows
            wanted = freeze(choice.query.filter(), now)
            rows = await self._site.fetch(movable_rows, choice.action, wanted, limit=counted.number)
            fields.append(("rows", " ".join(map(str, sorted(rows)))))
        else:
            fields += [("id", id) for id in choice.ids]
        return self._site.render(
            request, "preview.html", viewer, path=self._kind, noun=_NOUNS[self._kind], choice=choice,
            messages=fold(errors), checked=len(errors), cause=cause,
            counted=counted, spared=spared, overtaken=overtaken, fields=fields, max_replays=MAX_REPLAYS,
            worker=has_worker, redis=sample.redis_error is None,
            policy=settings.on_dead_letter, retention=settings.retention, inbox_retention=settings.inbox_retention,
        )  # fmt: skip

    async def act(self, request: Request, viewer: Viewer, form: Form) -> Response:
        choice = await self._choice(form)
        # Limit the action to the previewed count, because the operator hasn't confirmed newer dead letters.
        number = len(choice.ids) if choice.selected else parse_number(form.get("expected")) or 0
        if not number:
            raise HTTPException(400, "No events are selected.")
        which = choice.ids if choice.selected else choice.query.filter()
        has_cutoff = self._kind == RETRIES or form.get("at")
        if has_cutoff and isinstance(which, DeadLetterFilter):
            # Also cut off at the preview's time. A count alone could cover other events, as on a double submit.
            which = freeze(which, parse_time(form.get("at")).replace(tzinfo=None))
            if form.all("rows"):
                which = dataclasses.replace(which, only_rows=frozenset(_parse_numbers(form.get("rows"))))
        actor = f"{viewer.name} (dashboard)"
        move: Callable[..., int] = getattr(self.letters, choice.action)
        if self._kind == CONSUMERS and choice.action == "replay" and form.get("out_of_order"):
            move = functools.partial(move, out_of_order=True)

        def work(tag: str, progress: Any) -> int:
            try:
                return move(which, limit=number, actor=actor, progress=progress, tag=tag)
            finally:
                self._site.live.expire()

        noun = _NOUNS[self._kind]
        title = f"{choice.action.capitalize()} {number:,} {noun}{'' if number == 1 else 's'}"
        site = self._site
        try:
            job = await site.fetch(
                site.jobs.start, site.parts.audit, title, work, kind=self._kind, actor=actor, expected=number
            )
        except Busy as busy:
            return self._site.render(request, "busy.html", viewer, status=409, id=busy.id)
        return RedirectResponse(f"{root(request)}/jobs/{job.id}", 303)

    def parse_id(self, value: Any) -> Any:
        return uuid.UUID(value) if self._kind == EVENTS else int(value)

    def _covered(self, choice: _Choice, now: datetime, scan_limit: int | None) -> tuple[PreviewCount, Sequence[str]]:
        """Count the events that the action would affect, and return the errors of the first ones too."""
        store = self.letters.store
        has_errors = self._kind != UNDONE
        if choice.selected:
            errors = store.errors_of(choice.ids[:_MAX_GROUPED_ROWS]) if has_errors else []
            return PreviewCount(len(choice.ids), exact=True, exhausted=choice.exhausted), errors
        wanted = freeze(choice.query.filter(), now)
        if not has_errors:
            return PreviewCount(store.count(wanted).number, exact=True), []
        seconds = math.inf if scan_limit is None else _SEARCH_SECONDS
        counted, errors = store.preview(
            choice.action, wanted, max_errors=_MAX_GROUPED_ROWS, scan_limit=scan_limit, seconds=seconds
        )
        return counted, errors

    def _count_limit(self, query: Query) -> int | None:
        """Return the preview's default scan limit, or None if an index makes a full count cheap."""
        is_indexed = self._kind != RETRIES and query.given.keys() <= {"consumer"}
        if is_indexed:
            return None
        is_slow = "cause" in query.given or (query.filter().group or 0) >= FIRST_KEYLESS_ID
        return _MAX_SLOWLY_COUNTED_ROWS if is_slow else _MAX_COUNTED_ROWS

    async def _choice(self, form: Form) -> _Choice:
        choice = await self._parse_choice(form)
        if choice.action != "replay" or not choice.selected:
            return choice
        exhausted = set(await self._site.fetch(self.letters.store.exhausted, choice.ids))
        ids = [id for id in choice.ids if id not in exhausted]
        return dataclasses.replace(choice, ids=ids, exhausted=len(exhausted))

    async def _parse_choice(self, form: Form) -> _Choice:
        name, _, scope = form.get("do").partition("-")
        if name not in (self._retry_action, "discard") or scope not in ("selected", "matching", "found"):
            raise HTTPException(400, "This form asks for an unknown action.")
        action = cast(Action, name)
        query = Query({name: form.get(name) for name in Query.NAMES})
        if scope == "found":
            return await self._choose_found(action, form.get("found"), query)
        if scope == "matching" and form.get("payload"):
            raise HTTPException(400, "Search for the payload text first, then act on the results.")
        ids = form.all("id") if scope == "selected" else []
        if len(ids) > _MAX_SELECTED_ROWS:
            raise HTTPException(400, f"You can select up to {_MAX_SELECTED_ROWS} events. For more, use a filter.")
        try:
            parsed = [self.parse_id(id) for id in ids]
        except ValueError:
            raise HTTPException(400, "One of the IDs is invalid.") from None
        return _Choice(action, scope == "selected", parsed, query)

    async def _choose_found(self, action: Action, found: str, query: Query) -> _Choice:
        """Select a payload search's results by the row IDs in the form, since a new search could find other rows."""
        numbers = _parse_numbers(found)
        movable = await self._site.fetch(self.letters.store.movable_among, numbers, action)
        ids = await self._site.fetch(self.letters.store.ids_of, movable)
        listed = await self._site.fetch(self.letters.store.ids_of, numbers) if self._kind == RETRIES else ids
        return _Choice(
            action, selected=True, ids=ids, query=query, spared=max(0, len(listed) - len(ids)), found=movable
        )

    def _position(self, text: str) -> ListCursor | None:
        """Parse the pagination cursor in the URL parameter ``after``. None for anything invalid."""
        # The key is empty for the outbox's retries, which have no consumer.
        id, separator, key = text.partition("@")
        if not id.isdecimal() or len(id) > 18 or not separator or not key.isascii():
            return None
        try:
            return ListCursor(int(id), key if self._by_consumer else datetime.fromisoformat(key))
        except ValueError:
            return None


def failure_routes(site: Site) -> list[Route]:
    pages = {kind: ListPages(site, kind) for kind in _NOUNS}
    routes = [
        Route(f"/{CONSUMERS}/{{id:int}}", site.page(pages[CONSUMERS].entry)),
        Route(f"/{UNDONE}/{{id:int}}", site.page(pages[UNDONE].undone)),
    ]
    for kind, each in pages.items():
        routes += [
            Route(f"/{kind}", site.page(each.list, load_header=False)),
            Route(f"/{kind}", site.action(each.search, readers=True), methods=["POST"]),
            Route(f"/{kind}/preview", site.action(each.preview), methods=["POST"]),
            Route(f"/{kind}/act", site.action(each.act), methods=["POST"]),
        ]
    return routes


def _parse_numbers(text: str) -> list[int]:
    numbers = [parse_number(each) for each in text.split()]
    if None in numbers:
        raise HTTPException(400, "One of the IDs is invalid.")
    return [number for number in numbers if number is not None]


def _is_paused(retry: Retry, pauses: Sequence[Pause]) -> bool:
    if retry.consumer:
        return any(pause.covers("consumer", retry.consumer) for pause in pauses)
    return any(pause.covers("stream", retry.channel.partition(":")[0]) for pause in pauses)
