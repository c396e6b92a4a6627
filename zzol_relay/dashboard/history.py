"""The History page: what the outbox and each consumer did in the last day, week or 90 days."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import NamedTuple
from urllib.parse import urlencode

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.base.reporting.history_counts import OUTBOX, UNFINISHED
from zzol_relay.base.reporting.outages import Incident
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.charts import format_hour, history_chart, time_axis
from zzol_relay.dashboard.pages import Site
from zzol_relay.operations.sql.letter_endings import Endings
from zzol_relay.operations.statistics.history import OTHER, CauseTotal, History, Period, start_of_hour

_PERIODS = {"day": Period(24, 1), "week": Period(7 * 24, 1), "90d": Period(90, 24)}
_MAX_CHARTED_CONSUMERS = 5
"""The other consumers are listed with their totals and a link to their charts, which keeps the page short."""
_MAX_LISTED_CAUSES = 100
_MAX_LISTED_INCIDENTS = 50
_MAX_REMEDIES = 200
_ONGOING_SECONDS = 30.0
"""An open incident without a report for this long has lost the processes that watched it."""
_PLAIN_REASONS = {
    r"\bOOM\b": "It was out of memory.",
    r"MISCONF": "It couldn't write to its disk.",
    r"LOADING": "It was loading its data.",
    r"READONLY|read.only": "It was read-only.",
    r"NOAUTH|WRONGPASS|NOPERM|Access denied": "It refused the login or a command.",
    r"Too many connections|max number of clients": "It had too many connections.",
    r"[Tt]imed out|Timeout|no answer|not answer": "It didn't answer in time.",
    r"Lost connection|gone away|closed the connection|Connection (closed|reset|lost)": "The connection was lost.",
    r"Connection refused|Connect call failed|Can't connect|cannot be reached": "It couldn't be reached.",
}
"""What the drivers' errors mean, by pattern. The first match counts."""


class _Totals(NamedTuple):
    source: str
    done: int
    failed: int
    dead: int


class _CauseRow(NamedTuple):
    total: CauseTotal
    title: str
    function: str
    began: str
    last_seen: str
    dead_letters_path: str
    message: str
    endings: dict[str, int]


class _IncidentRow(NamedTuple):
    incident: Incident
    plain_reason: str
    is_ongoing: bool
    remedies: list[AuditEntry]
    """What operators did about the events that weren't resent automatically."""
    needs_operator: bool


class HistoryPage:
    def __init__(self, site: Site) -> None:
        self._site = site

    async def show(self, request: Request, viewer: Viewer) -> Response:
        period = request.query_params.get("period", "day")
        if period not in _PERIODS:
            raise HTTPException(400, "The period must be day, week or 90d.")
        consumer = request.query_params.get("consumer", "")[:200]
        history = await self._site.fetch(self._site.parts.history, _PERIODS[period])
        history.series.setdefault(OUTBOX, history.empty_series())
        consumers = [each for each in _consumer_totals(history) if consumer in ("", each.source)]
        charted = [OUTBOX, *(each.source for each in consumers[:_MAX_CHARTED_CONSUMERS])]
        causes = [each for each in history.causes.values() if consumer in ("", each.source)]
        causes.sort(key=lambda each: (-each.dead, -each.failed, each.source, each.cause))
        since = history.start_of(0).replace(tzinfo=None)
        dead = {(each.source, each.cause): each.dead for each in causes}
        endings = await self._site.fetch(self._site.parts.letter_endings, since, dead) if causes else {}
        return self._site.render(
            request,
            "history.html",
            viewer,
            period=period,
            consumer=consumer,
            since=format_hour(history.start_of(0)),
            hours=len(history.hours),
            recorded_hours=sum(history.recorded),
            axis=time_axis(history),
            charted={source: history.series[source] for source in charted},
            chart_of=lambda values: history_chart(history, values),
            uncharted=consumers[_MAX_CHARTED_CONSUMERS:],
            causes=[_cause_row(each, endings) for each in causes[:_MAX_LISTED_CAUSES]],
            incidents=await self._site.fetch(self._incident_rows, history),
            unlisted_incidents=len(history.incidents[_MAX_LISTED_INCIDENTS:]),
            unlisted_causes=len(causes[_MAX_LISTED_CAUSES:]),
        )

    def _incident_rows(self, history: History) -> list[_IncidentRow]:
        """List the newest incidents. A remedy or an unresolved loss belongs to the last data loss before it."""
        incidents = history.incidents[::-1][:_MAX_LISTED_INCIDENTS]
        remedies = []
        unresolved = None
        if any(each.lost_data for each in incidents):
            since = history.start_of(0).replace(tzinfo=None)
            remedies = self._site.parts.audit.of_actions(("republish", "dismiss-loss"), since, _MAX_REMEDIES)
            unresolved = self._site.parts.republish.loss()
        return [
            _IncidentRow(
                incident=each,
                plain_reason=_plain_reason(each.reason),
                is_ongoing=each.is_open and history.now - each.ended < _ONGOING_SECONDS,
                remedies=[entry for entry in remedies if _loss_at(entry.at, incidents) is each],
                needs_operator=unresolved is not None and _loss_at(unresolved.found_at, incidents) is each,
            )
            for each in incidents
        ]


def _plain_reason(reason: str) -> str:
    return next((text for pattern, text in _PLAIN_REASONS.items() if re.search(pattern, reason)), "")


def _loss_at(moment: datetime, newest_first: Sequence[Incident]) -> Incident | None:
    # The loss check stores its report a moment before it announces the loss.
    latest = moment.replace(tzinfo=UTC).timestamp() + 1
    return next((each for each in newest_first if each.lost_data and each.began <= latest), None)


def _consumer_totals(history: History) -> list[_Totals]:
    """Return each consumer's totals, starting with the consumer that had the most trouble."""
    totals = [
        _Totals(source, sum(series.done), sum(series.failed), sum(series.dead))
        for source, series in history.series.items()
        if source != OUTBOX
    ]
    return sorted(totals, key=lambda each: (-each.dead, -each.failed, -each.done, each.source))


def _cause_row(total: CauseTotal, all_endings: Mapping[tuple[str, str], Endings]) -> _CauseRow:
    endings = all_endings[total.source, total.cause]
    began = _format_whole_hour(total.first_hour)
    # The history knows only the hour. If the first failure is still stored, it has the minute.
    if endings.first_at and endings.first_at.replace(tzinfo=UTC).timestamp() // 3600 == total.first_hour:
        began = format_hour(endings.first_at)
    states = {**dict(sorted(endings.states.items())), "unknown": total.dead - endings.states.total()}
    title, _, function = total.cause.partition(": ")
    filters = {"consumer": total.source}
    if total.source == OUTBOX:
        title = "Publishing failed"
    elif total.cause == OTHER:
        title = "Other causes"
    elif total.cause == UNFINISHED:
        title = "The handler never finished, or max_attempts was lowered"
    else:
        filters["error"] = f"{title}:"
    return _CauseRow(
        total=total,
        title=title,
        function=function,
        began=began,
        message=endings.message,
        endings={state: count for state, count in states.items() if count > 0},
        last_seen=_format_whole_hour(total.last_hour),
        dead_letters_path="/dead-letters" if total.source == OUTBOX else f"/consumer-dead-letters?{urlencode(filters)}",
    )


def _format_whole_hour(hour: int) -> str:
    return f"{format_hour(start_of_hour(hour))} to {start_of_hour(hour + 1):%H:%M}"
