"""The overview page with its live updates, and the page about lost events."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from typing import Any

import orjson
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from zzol_relay.base.deployment.sql.heartbeat import Activity
from zzol_relay.base.reporting.observers import AGE_BOUNDS
from zzol_relay.dashboard.auth import AuthRefusedError, Viewer
from zzol_relay.dashboard.charts import charts
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.live import TooManyViewers
from zzol_relay.dashboard.menu import DeadLetterCounts
from zzol_relay.dashboard.pages import Site, actor, redirect, root
from zzol_relay.hub.wire.asgi_server import ConnectionHandle
from zzol_relay.operations.diagnosis import group_by_advice, is_well, process_state
from zzol_relay.operations.diagnosis.disagreements import deployment_settings
from zzol_relay.operations.diagnosis.facts import Facts
from zzol_relay.operations.diagnosis.processes import check_write_refusals
from zzol_relay.operations.redis.diagnostics import ShardInfo
from zzol_relay.operations.sample import Sample
from zzol_relay.operations.sql.statistics import MAX_RETRIES
from zzol_relay.operations.statistics.trends import quantile

NO_STREAMING = "zzol_relay.no_streaming"
"""An ASGI scope key indicating that the server can't stream responses, so the browser must poll instead."""
_MAX_SHARDS_SHOWN = 128


class OverviewPages:
    """Renders the changing part of the overview once per sample, for all viewers."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._rendered: tuple[Sample, str, str] | None = None

    async def overview(self, request: Request, viewer: Viewer) -> Response:
        sample = await self._site.live.latest()
        request.state.dead_letters = DeadLetterCounts.of(sample)
        return self._site.render(request, "overview.html", viewer, **self._values(sample))

    async def updates(self, request: Request, viewer: Viewer) -> Response:
        """Stream server-sent events until the session ends. Each holds the overview's live HTML as a JSON string."""
        if request.scope.get(NO_STREAMING):
            update = self._update(await self._site.live.latest(), request)
            again = b"event: again\nretry: %d\ndata: \n\n" % (self._site.live.sample_interval() * 1000)
            return Response(update + again, media_type="text/event-stream")
        watching = self._site.live.watch()
        try:
            first = await anext(watching)
        except TooManyViewers:
            raise HTTPException(503, "The overview is open in too many browser tabs. Close some of them.") from None
        return StreamingResponse(
            self._events(request, first, watching),
            media_type="text/event-stream",
            # Keeps nginx from buffering the updates.
            headers={"X-Accel-Buffering": "no"},
        )

    async def state(self, request: Request, viewer: Viewer) -> Response:
        """The findings and the backlog as JSON, for scripts."""
        sample = await self._site.live.latest()
        findings = self._site.diagnose(sample)
        body = {
            "at": sample.at,
            "ok": not any(finding.level == "critical" for finding in findings),
            "findings": findings,
            "by_status": sample.by_status,
            "consumer_dead_letters": sample.overview.backlog.consumer_dead_letters if sample.overview else None,
            "oldest_unpublished_age": sample.now.oldest,
        }
        return Response(orjson.dumps(body), media_type="application/json")

    async def loss(self, request: Request, viewer: Viewer) -> Response:
        loss = await self._site.fetch(self._site.parts.republish.loss)
        settings = deployment_settings(await self._site.live.latest(), self._site.settings)
        return self._site.render(request, "loss.html", viewer, loss=loss, retention=settings.retention)

    async def dismiss_loss(self, request: Request, viewer: Viewer, form: Form) -> Response:
        """Dismiss the data loss report, except for any loss detected after the page was loaded."""
        try:
            until = datetime.fromisoformat(form.get("found_at")).replace(tzinfo=UTC)
        except ValueError:
            raise HTTPException(400, "The form doesn't identify the loss to dismiss. Reload the page.") from None
        await self._site.fetch(self._site.parts.republish.dismiss, until, actor=actor(viewer))
        return redirect(request, "/loss")

    async def _events(self, request: Request, sample: Sample, watching: AsyncGenerator[Sample]) -> AsyncIterator[bytes]:
        server = ConnectionHandle(request.scope)
        async with aclosing(watching):
            while True:
                yield self._update(sample, request)
                try:
                    sample = await _next_unless_stopping(watching, server)
                except TimeoutError:
                    return
                try:
                    viewer = await self._site.sessions.viewer(request)
                except AuthRefusedError as refused:
                    if refused.is_temporary:
                        # End the stream so that the page reconnects. Sending "over" would make it reload and get stuck
                        # on the error page.
                        return
                    viewer = None
                if viewer is None:
                    yield b"event: over\ndata: \n\n"
                    return
                await asyncio.sleep(0)

    def _update(self, sample: Sample, request: Request) -> bytes:
        return b"data: " + orjson.dumps(self._fragment(sample, root(request))) + b"\n\n"

    def _fragment(self, sample: Sample, root: str) -> str:
        rendered = self._rendered
        if rendered is None or rendered[0] is not sample or rendered[1] != root:
            html = self._site.fragment(
                "update.html", root, dead_letters=DeadLetterCounts.of(sample), **self._values(sample)
            )
            self._rendered = rendered = (sample, root, html)
        return rendered[2]

    def _values(self, sample: Sample) -> dict[str, Any]:
        settings = self._site.settings
        findings = self._site.diagnose(sample)
        return {
            "sample": sample,
            "findings": findings,
            "well": is_well(findings),
            "refuses_writes": any(check_write_refusals(Facts(sample, settings))),
            "groups": group_by_advice(findings),
            "consumers": [group for stream in sample.redis.streams for group in stream.groups] if sample.redis else [],
            "consumer_rows": consumer_rows(sample, settings.heartbeat_interval),
            "shards": _shown_shards(sample.redis.streams if sample.redis else ()),
            "max_retries": MAX_RETRIES,
            "charts": charts(sample.hour),
            "state": lambda instance: process_state(instance, settings),
        }


def _shown_shards(shards: Sequence[ShardInfo]) -> list[ShardInfo]:
    """The shards with the highest consumer lag, in the given order."""
    by_lag = sorted(shards, key=lambda shard: -max((group.behind for group in shard.groups), default=0.0))
    shown = {shard.key for shard in by_lag[:_MAX_SHARDS_SHOWN]}
    return [shard for shard in shards if shard.key in shown]


async def _next_unless_stopping(watching: AsyncGenerator[Sample], server: ConnectionHandle) -> Sample:
    """Wait for the next sample. Raise ``TimeoutError`` on server shutdown, which this response would block."""
    async with asyncio.timeout(None) as limit:
        with server.on_shutdown(lambda: limit.reschedule(0)):
            return await anext(watching)


@dataclasses.dataclass(slots=True)
class ConsumerRow:
    """A consumer's activity over roughly the last minute."""

    name: str
    processes: int = 0
    slow_calls: int = 0
    is_paused: bool = False
    is_rate_limited: bool = False
    activities: list[Activity] = dataclasses.field(default_factory=list)

    @property
    def throughput(self) -> float | None:
        return sum(each.handled / max(1.0, each.window) for each in self.activities) if self.processes else None

    @property
    def failed(self) -> int | None:
        return sum(each.failed for each in self.activities) if self.processes else None

    @property
    def mean(self) -> float | None:
        calls = sum(self._buckets())
        return sum(each.seconds for each in self.activities) / calls if calls else None

    @property
    def p95(self) -> float | None:
        return quantile(self._buckets(), 0.95, sum(each.seconds for each in self.activities))

    def _buckets(self) -> list[int]:
        total = [0] * (len(AGE_BOUNDS) + 1)
        for activity in self.activities:
            for index, count in activity.buckets:
                total[min(index, len(AGE_BOUNDS))] += count
        return total


def consumer_rows(sample: Sample, heartbeat_interval: float) -> list[ConsumerRow]:
    """Return a row for each consumer that is running or has work left, sorted by name."""
    if sample.overview is None:
        return []
    backlog = sample.overview.backlog
    with_work = {*sample.unattended, *backlog.consumer_dead_letters, *backlog.consumer_replays}
    rows = {name: ConsumerRow(name) for name in with_work}
    for instance in sample.instances:
        if instance.is_silent(heartbeat_interval):
            continue
        heartbeat = instance.heartbeat
        for name in heartbeat.declared.consumers:
            row = rows.setdefault(name, ConsumerRow(name))
            row.processes += 1
            row.is_paused = any(pause.covers("consumer", name) for pause in sample.pauses)
            row.is_rate_limited |= name in heartbeat.rate_limited
            if name in heartbeat.slow:
                row.slow_calls += heartbeat.slow[name].count
            if name in heartbeat.activity:
                row.activities.append(heartbeat.activity[name])
    return [rows[name] for name in sorted(rows)]
