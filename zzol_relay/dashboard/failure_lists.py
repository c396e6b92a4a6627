"""Pages that list dead letters, retries and undone events. ``confirmations`` has the actions on them.

In this module, *letters* means the rows of any of these lists.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any
from urllib.parse import urlencode

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from zzol_relay.base.errors import ConfigurationError, InvalidEventError
from zzol_relay.dashboard.attempts import is_paused
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.pages import Site, actor, redirect, root
from zzol_relay.dashboard.payloads import Matches, Payloads
from zzol_relay.dashboard.searches import EXPIRED, new_search_key, remember_search, search_text
from zzol_relay.dashboard.typed_text import trim
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.error_causes import CauseSummary
from zzol_relay.dead_letters.sql.failure_list import (
    CauseFilter,
    FrozenFilter,
    ListCursor,
    Order,
    Page,
    freeze,
)
from zzol_relay.dead_letters.sql.job_results import JobResults, PastAction
from zzol_relay.dead_letters.sql.pending_replays import PendingReplayStore
from zzol_relay.dead_letters.sql.resolved_list import LettersByStatus
from zzol_relay.operations.advice import Advisor, Attempts
from zzol_relay.operations.find import unquote_id
from zzol_relay.operations.formatting import format_payload, parse_duration, parse_event_id, parse_number, parse_time
from zzol_relay.operations.sql.find_events import Delivered

# The kinds of list. Each value is also the list's URL path.
EVENTS = "dead-letters"
"""Events that could not be published."""
CONSUMERS = "consumer-dead-letters"
"""Events that a consumer has given up on."""
RETRIES = "retries"
"""Events that will be tried again."""
UNDONE = "undone"
"""Events whose commits the database has lost."""
QUEUED = "queued-replays"
"""Consumer dead letters whose replay hasn't finished."""
COMPENSATED = "compensated"
"""Events that ``on_give_up`` has resolved."""
_STATUSES = {QUEUED: "PENDING", COMPENSATED: "COMPENSATED"}
"""The lists of consumer dead letters that aren't open. No job acts on these."""
_TABS = (EVENTS, CONSUMERS, *_STATUSES)
NOUNS = {EVENTS: "dead letter", CONSUMERS: "consumer dead letter", RETRIES: "failing event", UNDONE: "undone event"}
RETRY_ACTIONS = {EVENTS: "replay", CONSUMERS: "replay", RETRIES: "retry", UNDONE: None}
"""The action that each list offers in addition to discarding."""

_PAGE_SIZE = 50
_MAX_SCANNED_ROWS = 10_000
"""Maximum number of rows that one payload search scans."""
SEARCH_SECONDS = 10.0
"""Time limit for a filter or preview query, after which the page offers to continue."""
_OTHER_TAB_SECONDS = 1.0
_CAUSES_PER_PAGE = 8
_MAX_GROUPED_ROWS = 5_000
"""The sample size for grouping by cause."""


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
        self.values = {name: trim(values.get(name, ""))[:200] for name in self.NAMES}
        self.values["channel"] = unquote_id(self.values["channel"])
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
        return (CauseFilter if "cause" in fields else FrozenFilter)(matches_key=True, **fields)

    def to_query_string(self, **more: str | None) -> str:
        return urlencode(self.given | {name: value for name, value in more.items() if value})


def letters_of(site: Site, kind: str) -> Any:
    """Return the operator's API for a kind of list."""
    parts = site.parts
    if kind in _STATUSES:
        return LettersByStatus(parts.audit.database, site.settings, [_STATUSES[kind]], since=None, until=None)
    lists = {
        EVENTS: parts.dead_letters,
        CONSUMERS: parts.consumer_dead_letters,
        RETRIES: parts.retries,
        UNDONE: parts.undone_events,
    }
    return lists[kind]


def read_advisor(site: Site) -> Advisor:
    return Advisor(site.parts.audit.database, site.settings)


def stop_replays(site: Site, which: Sequence[int] | DeadLetterFilter, viewer: Viewer) -> None:
    PendingReplayStore(site.parts.audit.database, site.settings).stop(which, actor(viewer))
    site.live.expire()


class ListPages:
    """The pages of one list."""

    def __init__(self, site: Site, kind: str) -> None:
        self._site = site
        self._kind = kind
        self._by_consumer = kind in (CONSUMERS, RETRIES, *_STATUSES)
        self._retry_action = RETRY_ACTIONS.get(kind)

    @property
    def letters(self) -> Any:
        return letters_of(self._site, self._kind)

    @property
    def _payloads(self) -> Payloads:
        return Payloads(self.letters.store, self._site.shows_payload)

    async def search(self, request: Request, viewer: Viewer, form: Form) -> Response:
        """Handle the filter form. It uses POST to keep payload search text out of URLs, and so out of access logs."""
        query = Query({name: form.get(name) for name in Query.NAMES})
        text = trim(form.get("payload"))
        key = new_search_key() if text else None
        address = query.to_query_string(order=form.get("order"), search=key)
        response = RedirectResponse(f"{root(request)}/{self._kind}?{address}", 303)
        if key:
            remember_search(request, response, key, text)
        return response

    def search_payloads(self, text: str, values: Mapping[str, str]) -> Matches:
        """Search the part of the list that a URL's parameters select. ``until`` excludes later failures. Blocking."""
        row_filter = Query(values).filter()
        if values.get("until"):
            row_filter = freeze(row_filter, parse_time(values["until"]).replace(tzinfo=None))
        after = self._position(values.get("after", ""))
        return self._payloads.search(text, row_filter, order=_order(values), after=after, scan_limit=_MAX_SCANNED_ROWS)

    async def list(self, request: Request, viewer: Viewer) -> Response:
        values = request.query_params
        text = search_text(request)
        # The dead letter lists show exact totals in their tabs.
        await self._site.read_header(request, exact=self._kind in _TABS)
        fetch = self._site.fetch
        store = self.letters.store
        query = Query(values)
        order = _order(values)
        after = self._position(values.get("after", ""))
        offset = parse_number(values.get("offset", "")) or 0
        page: Page[Any] = Page([], None, True)
        summary = CauseSummary([])
        matches = None
        now = None
        error = ""
        try:
            row_filter = query.filter()
        except (ConfigurationError, InvalidEventError) as invalid:
            error = str(invalid)
        else:
            if text:
                now = (await fetch(store.now)).isoformat()
                matches = await fetch(self.search_payloads, text, {**values, "until": now})
                letters = await fetch(store.by_row_numbers, matches.numbers[offset : offset + _PAGE_SIZE])
                page = Page(letters, matches.next, complete=matches.next is None)
            elif text is not None:
                page = await fetch(
                    store.search, row_filter, order=order, after=after, limit=_PAGE_SIZE, seconds=SEARCH_SECONDS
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
        tabs = await fetch(self._count_tabs) if self._kind in _TABS else {}
        is_filtered = self._kind == CONSUMERS and (query.given or text) and not error
        elsewhere = [kind for kind in tabs if is_filtered and await fetch(self._matches_in, kind, text, query)]
        attempts = {each.id: Attempts.in_outbox(each) for each in page.letters if self._kind == EVENTS}
        if self._kind == CONSUMERS:
            attempts = await fetch((await fetch(read_advisor, self._site)).attempts, page.letters)
        queues = await fetch(self._site.parts.rate_queues) if self._kind in (RETRIES, QUEUED) else {}
        queues = {each.consumer: queues[each.consumer] for each in page.letters if queues and each.consumer in queues}
        next_ = f"{page.next.id}@{page.next.key}" if page.next else None
        search = values.get("search") if text else None
        link = functools.partial(query.to_query_string, order=order, search=search)
        return self._site.render(
            request, "failure_list.html", viewer, status=400 if error else 200, path=self._kind,
            again=self._retry_action, page=page, query=query, order=order, error=error,
            summary=summary, by_consumer=by_consumer, is_paused=is_paused, expired=EXPIRED if text is None else "",
            previews=previews, searchable=self._site.shows_payloads, text=text or "", matches=matches,
            found={"search": search, "order": order, "after": values.get("after", ""), "until": now},
            offset=offset, page_size=_PAGE_SIZE, begins=after is None, first=link(),
            next=link(after=next_) if next_ else None,
            more_matches=link(after=values.get("after"), offset=str(offset + _PAGE_SIZE)),
            tabs=tabs, elsewhere=elsewhere, attempts=attempts, event_id=parse_event_id(query.values["channel"]),
            has_stopped="stopped" in values, rate_queues=queues, time_now=await fetch(store.now) if queues else None,
            other=link(order="newest" if order == "oldest" else "oldest"),
        )  # fmt: skip

    def _count_tabs(self) -> dict[str, int]:
        return {kind: letters_of(self._site, kind).count(DeadLetterFilter()) for kind in _STATUSES}

    def _matches_in(self, kind: str, text: str | None, query: Query) -> bool:
        """Return whether a search finds letters that have moved on to another list."""
        other = ListPages(self._site, kind)
        if text:
            return bool(other.search_payloads(text, query.given).numbers)
        store = other.letters.store
        return bool(
            store.search(query.filter(), order="newest", after=None, limit=1, seconds=_OTHER_TAB_SECONDS).letters
        )

    async def stop(self, request: Request, viewer: Viewer, form: Form) -> Response:
        """Return queued replays to the dead letters. This loses nothing, so it needs no confirmation."""
        query = Query({name: form.get(name) for name in Query.NAMES})
        numbers = [number for number in map(parse_number, form.all("id")) if number]
        which = query.filter() if form.get("do") == "stop-matching" else numbers
        if not which:
            raise HTTPException(400, "No events are selected.")
        await self._site.fetch(stop_replays, self._site, which, viewer)
        return redirect(request, f"/{QUEUED}", **query.given, stopped="yes")

    async def entry(self, request: Request, viewer: Viewer) -> Response:
        """Show one consumer dead letter."""
        id = request.path_params["id"]
        entry = (await self._site.fetch(self.letters.store.find, [id], payloads=True)).get(id)
        if entry is None:
            if event_id := parse_event_id(request.query_params.get("event", "")):
                return RedirectResponse(f"{root(request)}/audit?event={event_id}", 303)
            raise HTTPException(404, "This dead letter was not found. The cleanup deletes handled and discarded ones.")
        shown = self._site.shows_payload(entry.event_type)
        fields = {name: value.decode(errors="replace") for name, value in entry.fields.items() if name != "data"}
        data = entry.fields.get("data")
        failures = await self._site.fetch(self._site.parts.events.failures, entry.event_id) if entry.event_id else []
        actions, delivery = await self._site.fetch(self._past_of, entry) if entry.event_id else ([], None)
        advisor = await self._site.fetch(read_advisor, self._site)
        is_open = entry.status == "DEAD_LETTER"
        return self._site.render(
            request, "entry.html", viewer, actions=actions, delivery=delivery, entry=entry,
            advice=await self._site.fetch(advisor.advise, entry) if is_open else None,
            caution=advisor.caution([entry.consumer], entry.event_id),
            fields=fields if shown else None,
            failure=next((each for each in failures if each.consumer == entry.consumer), None),
            payload=format_payload(data) if data is not None and shown else None,
        )  # fmt: skip

    def _past_of(self, letter: Any) -> tuple[Sequence[PastAction], Delivered | None]:
        """Return what operators have done with the letter's event for its consumer, and the outcome in the inbox."""
        parts = self._site.parts
        actions = JobResults(parts.audit.database).of_event(letter.event_id)
        deliveries = parts.finder.deliveries(letter.event_id)
        delivery = next((each for each in deliveries if each.consumer == letter.consumer), None)
        return [each for each in actions if each.item.consumer == letter.consumer], delivery

    async def undone(self, request: Request, viewer: Viewer) -> Response:
        """Show one undone event with its data."""
        id = request.path_params["id"]
        event = (await self._site.fetch(self.letters.store.find, [id], payloads=True)).get(id)
        if event is None:
            raise HTTPException(404, "This undone event was not found. The cleanup deletes discarded ones.")
        payload = format_payload(event.payload) if self._site.shows_payload(event.event_type) else None
        return self._site.render(request, "undone.html", viewer, event=event, payload=payload)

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
    pages = {kind: ListPages(site, kind) for kind in (*NOUNS, *_STATUSES)}
    routes = [
        Route(f"/{QUEUED}/stop", site.action(pages[QUEUED].stop), methods=["POST"]),
        Route(f"/{CONSUMERS}/{{id:int}}", site.page(pages[CONSUMERS].entry)),
        Route(f"/{UNDONE}/{{id:int}}", site.page(pages[UNDONE].undone)),
    ]
    for kind, each in pages.items():
        routes += [
            Route(f"/{kind}", site.page(each.list, load_header=False)),
            Route(f"/{kind}", site.action(each.search, readers=True), methods=["POST"]),
        ]
    return routes


def _order(values: Mapping[str, str]) -> Order:
    return "oldest" if values.get("order") == "oldest" else "newest"
