"""Pages about connected hub clients: an overview of all servers and rooms, and a page for each room."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zzol_relay.base.errors import ConfigurationError, InvalidEventError, PausedError
from zzol_relay.base.events.data import JsonText
from zzol_relay.base.events.event import validate_channel
from zzol_relay.dashboard.auth import Viewer
from zzol_relay.dashboard.forms import Form
from zzol_relay.dashboard.pages import Site, actor, redirect
from zzol_relay.dashboard.typed_text import trim
from zzol_relay.hub.redis.registry import transport_of
from zzol_relay.operations.formatting import parse_number

_PAGE_SIZE = 30
_MAX_SLOWEST = 10
_CLOSE_WAIT_SECONDS = 3.0
"""How long Disconnect waits for the client to leave its list. Hubs report their slow clients once a second."""
_POLL_SECONDS = 0.25
_TRANSPORTS = {"websocket": "WebSocket", "http_stream": "HTTP stream", "sse": "SSE", "events": "EventSource"}
_REASONS = {
    "left": "Client left or lost its network",
    "application": "Closed by your application",
    "bad_request": "Invalid request",
    "connection_limit": "Too many connections for one user",
    "expired": "Token expired",
    "flood": "Client sent too many messages",
    "force_disconnect": "Disconnected by an operator or your code",
    "force_reconnect": "Asked to reconnect",
    "insufficient_state": "Server-side subscription had to be renewed",
    "invalid_token": "Invalid token",
    "no_pong": "No reply to a ping",
    "server_error": "Server error",
    "shutdown": "Server shut down or restarted",
    "slow": "Client read too slowly",
    "stale": "Client didn't authenticate in time",
    "too_big": "Message too large",
    "write_error": "Sending to the client failed",
}


def client_routes(site: Site) -> list[Route]:
    pages = _ClientPages(site)
    return [
        Route("/websockets", site.page(pages.overview)),
        Route("/websockets/room", site.page(pages.room)),
        Route("/websockets/disconnect", site.confirmation(pages.confirm_disconnect)),
        Route("/websockets/disconnect", site.action(pages.disconnect), methods=["POST"]),
        Route("/websockets/publish", site.action(pages.publish), methods=["POST"]),
    ]


class _ClientPages:
    def __init__(self, site: Site) -> None:
        self._site = site

    async def overview(self, request: Request, viewer: Viewer) -> Response:
        site, first = self._site, _first(request)
        hubs = sorted((await site.fetch(site.parts.clients.hubs)).values(), key=lambda hub: hub.name)
        total, rooms = await site.fetch(site.parts.clients.rooms, first, _PAGE_SIZE)
        closed = sum((Counter(hub.closed) for hub in hubs), Counter[str]())
        slowest = sorted(((hub, each) for hub in hubs for each in hub.slowest), key=lambda pair: -pair[1].unsent)
        return site.render(
            request, "clients.html", viewer, hubs=hubs, rooms=rooms, total=total, first=first, page=_PAGE_SIZE,
            slowest=slowest[:_MAX_SLOWEST],
            closed=[(_REASONS.get(why, why), count) for why, count in closed.most_common()],
            transport=_transport, closing=await self._closing(request, ""),
        )  # fmt: skip

    async def room(self, request: Request, viewer: Viewer) -> Response:
        return await self._render_room(request, viewer, trim(request.query_params.get("channel", "")))

    async def _render_room(
        self, request: Request, viewer: Viewer, channel: str, status: int = 200, error: str = "", data: str = ""
    ) -> Response:
        site, first = self._site, _first(request)
        validate_channel(channel)
        members, hubs = await site.fetch(site.parts.clients.members, channel), await site.fetch(site.parts.clients.hubs)
        return site.render(
            request, "room.html", viewer, status=status, error=error, data=data, channel=channel, hubs=hubs,
            members=members[first : first + _PAGE_SIZE], total=len(members), first=first, page=_PAGE_SIZE,
            done=request.query_params.get("done"), closing=await self._closing(request, channel),
            transport=_transport,
        )  # fmt: skip

    async def confirm_disconnect(self, request: Request, viewer: Viewer) -> Response:
        fields = {name: request.query_params.get(name, "") for name in ("client", "user", "channel")}
        back = f"/websockets/room?{urlencode({'channel': fields['channel']})}" if fields["channel"] else "/websockets"
        return self._site.render(
            request, "confirm_disconnect.html", viewer, address="/websockets/disconnect", fields=fields, back=back
        )

    async def disconnect(self, request: Request, viewer: Viewer, form: Form) -> Response:
        disconnect = self._site.parts.clients.disconnect
        client = form.get("client")
        channel = form.get("channel")
        await self._site.fetch(disconnect, client, reconnect=bool(form.get("reconnect")), actor=actor(viewer))
        deadline = time.monotonic() + _CLOSE_WAIT_SECONDS
        while await self._is_listed(client, channel) and time.monotonic() < deadline:
            await asyncio.sleep(_POLL_SECONDS)
        return redirect(request, "/websockets/room" if channel else "/websockets", channel=channel, closed=client)

    async def _closing(self, request: Request, channel: str) -> tuple[str, bool] | None:
        """Return the client that the operator has just disconnected, and whether its hub still lists it."""
        client = request.query_params.get("closed")
        return (client, await self._is_listed(client, channel)) if client else None

    async def _is_listed(self, client: str, channel: str) -> bool:
        """Return whether the client is a member of the channel or, without a channel, one of the slow clients."""
        clients = self._site.parts.clients
        if channel:
            return any(each.client == client for each in await self._site.fetch(clients.members, channel))
        hubs = await self._site.fetch(clients.hubs)
        return any(each.client == client for hub in hubs.values() for each in hub.slowest)

    async def publish(self, request: Request, viewer: Viewer, form: Form) -> Response:
        publish = self._site.parts.clients.publish_test
        channel = form.get("channel")
        text = form.get("data")
        try:
            await self._site.fetch(publish, channel, JsonText(text.encode()), actor=actor(viewer))
        except (InvalidEventError, ConfigurationError, PausedError) as error:
            await self._site.read_header(request)
            status = 409 if isinstance(error, PausedError) else 400
            why = error.reason if isinstance(error, InvalidEventError) else error
            return await self._render_room(request, viewer, channel, status, f"Nothing was published: {why}.", text)
        return redirect(request, "/websockets/room", channel=channel, done="publish")


def _transport(client_id: str) -> str:
    name = transport_of(client_id)
    return _TRANSPORTS.get(name, name)


def _first(request: Request) -> int:
    return parse_number(request.query_params.get("first", "")) or 0
