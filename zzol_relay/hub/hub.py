"""The ``Hub`` class, which delivers each event to its subscribers once and in order.

A *feed* reads one stream from Redis.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import signal
import threading
import urllib.parse
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from http import HTTPStatus
from typing import Any, Self

from websockets.asyncio.server import ServerConnection

from zzol_relay.base.background.callables import refuse_async
from zzol_relay.base.background.loop_calls import OwnerLoop, require_loop
from zzol_relay.base.background.loop_origin import LoopOrigin
from zzol_relay.base.background.loops import LoopHealth, repeat
from zzol_relay.base.background.stopping import shield_from_cancel_scopes
from zzol_relay.base.background.tasks import end_tasks
from zzol_relay.base.config.parsing.times import Duration, Moment, to_seconds, to_timeout
from zzol_relay.base.database.connections.errors import outage_text
from zzol_relay.base.deployment.sql.heartbeat import Suspicion
from zzol_relay.base.errors import BrokerError, BrokerUnavailableError, ConfigurationError
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import HubClosed, HubConnected, HubDelivered, HubRefused
from zzol_relay.hub.auth.jwks import KeysUnavailableError
from zzol_relay.hub.auth.tokens import ClientAuthenticator
from zzol_relay.hub.backend.backend import Backend, headers_to_forward
from zzol_relay.hub.backend.calls import BackendCalls
from zzol_relay.hub.blocks.change import User, checked_end, real_end
from zzol_relay.hub.blocks.enforced import EnforcedBlocks
from zzol_relay.hub.callbacks import Callbacks
from zzol_relay.hub.clients.client import Client, Identify, Member
from zzol_relay.hub.clients.drain import DrainSignal, close_all
from zzol_relay.hub.clients.keepalive import Maintenance
from zzol_relay.hub.clients.lag_probes import ProbedClient
from zzol_relay.hub.clients.membership import Membership
from zzol_relay.hub.commands.commands import Commands
from zzol_relay.hub.commands.forwarding import Forward, Forwarder
from zzol_relay.hub.commands.refusal_warnings import RefusalWarnings
from zzol_relay.hub.commands.session import Session
from zzol_relay.hub.context import HubContext
from zzol_relay.hub.control import directives
from zzol_relay.hub.control.server_subscriptions import Options, ServerSubscriptions
from zzol_relay.hub.control.unconfirmed import Unconfirmed
from zzol_relay.hub.durable.streams import CHECK_INTERVAL_SECONDS
from zzol_relay.hub.http.access import HubAccess
from zzol_relay.hub.http.access_log import mask_access_logs
from zzol_relay.hub.http.application import HttpApplication
from zzol_relay.hub.http.sessions import Sessions
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.overload.watch import Overload
from zzol_relay.hub.presence.presence import Presence, PresenceListener
from zzol_relay.hub.private_data.per_user_validation import PerUserValidator
from zzol_relay.hub.redis.registry import HubRegistry
from zzol_relay.hub.rooms.positions import check_start_offset_applies, checked_start_offset, offset_of
from zzol_relay.hub.rooms.publication import Publication, Renderer, publication_in
from zzol_relay.hub.rooms.rooms import Rooms
from zzol_relay.hub.rules import Rulebook
from zzol_relay.hub.statistics import Statistics
from zzol_relay.hub.wire import asgi
from zzol_relay.hub.wire.codecs import codec_of
from zzol_relay.hub.wire.codes import CloseCode, check_close_code, name_of, unknown_channel
from zzol_relay.hub.wire.connection import PROTOBUF_SUBPROTOCOL, Connection, select_subprotocol
from zzol_relay.hub.wire.origins import checked_origins, origin_allowed
from zzol_relay.hub.wire.protocol import Codec, Reply
from zzol_relay.hub.wire.request_limits import allow_long_header_lines
from zzol_relay.hub.wire.websockets import WebSocketConnection, server_options
from zzol_relay.subscriptions.subscription import Feed

_log = get_logger("zzol_relay.hub")


class Hub:
    """Serves WebSocket clients using the Centrifuge protocol. Create one with ``Relay.hub``.

    ::

        from websockets.asyncio.server import serve

        async with relay, relay.hub("room", tokens=tokens) as hub:
            async with serve(hub.websocket_handler, "127.0.0.1", 8000, **hub.websocket_options):
                await hub.drain_on().wait()

    Attach the hub to your web server with ``Hub.websocket_handler`` (the websockets library), ``Hub.asgi`` (Starlette,
    FastAPI) or ``Hub.serve`` (anything else). Use it on a single event loop. ``len(hub)`` is the number of connections.

    You can call ``Hub.send``, ``Member.send``, ``Member.unsubscribe`` and ``Client.disconnect`` from any thread. Calls
    from other threads are queued and run in order on the event loop, as with ``loop.call_soon_threadsafe()``. The hub
    can queue 10,000 ``Hub.send`` calls, plus 10,000 calls for each client. Further calls raise ``RuntimeError``.

    A call on the event loop runs immediately, so it can overtake queued calls. To let those run first, use
    ``await asyncio.sleep(0)``. Do this even after awaiting ``asyncio.to_thread``, which on Python 3.13 and later can
    return before the thread's queued calls have run. Otherwise, a disconnect could drop the thread's last message.

    Attributes:
        http (ASGIApp): An application for clients that don't use a WebSocket: ``app.mount("/realtime", hub.http)``.
            Requires the ``http_transports`` setting.
    """

    def __init__(
        self,
        feeds: Sequence[Feed],
        authenticator: ClientAuthenticator,
        callbacks: Callbacks,
        *,
        origins: Collection[str],
        backend: Backend | None,
        rules: Rulebook,
        limits: Limits,
        context: HubContext,
    ) -> None:
        if not feeds:
            raise ConfigurationError("a hub needs at least one stream: relay.hub('room', tokens=...)")
        clients_may_publish = any(each.publish not in (None, "nobody") for each in rules.by_stream.values())
        if clients_may_publish and callbacks.publish is None:
            raise ConfigurationError("the rules let clients publish: give the hub publish=Forward(), or a callback")
        if callbacks.publish is not None:
            rules.check_publishers(with_inputs=callbacks.inputs)
        if backend is not None and backend.rpc and callbacks.rpc is not None:
            raise ConfigurationError("give the hub the callback rpc or the backend's URL for rpc, not both")
        self.limits = limits
        self._rules = rules
        self.streams = tuple(feed.stream for feed in feeds)
        self.draining = False
        self._lifecycle = context.lifecycle
        self._clock = context.clock
        self._private_fields = context.private_fields
        self._origins = checked_origins(origins)
        self._warnings = RefusalWarnings()
        self._clients: dict[str, Client] = {}
        statistics = Statistics(
            name=context.relay_name,
            streams=lambda: self._rooms.shard_counts,
            counts=self._counts,
            clients=self._clients,
            lag_bytes=limits.lag_bytes,
            observe=context.observe,
        )
        # Route all components' telemetry through Statistics, so that it can be counted.
        observe = statistics.observe
        self._observe = observe
        self._supervisor = context.supervisor
        self._backend = backend
        renderer = Renderer(callbacks.render, observe, rules, context.other_private_keys)
        self._per_user_validator = renderer.per_user_validator
        self._calls = BackendCalls(backend, rules, limits, observe, self._per_user_validator)
        self._key_set = authenticator.key_set
        silent = {stream for stream, each in rules.by_stream.items() if each.joins == "off"}
        self._registry = HubRegistry(feeds[0].settings, announces=len(silent) < len(feeds), silent=silent)
        self._rooms = Rooms(
            feeds=feeds,
            renderer=renderer,
            limits=limits,
            observe=observe,
            stored_epoch=context.read_stored_epoch,
            log=context.channel_log,
            durable=context.durable_streams,
            rules=rules,
        )
        self._stall = self._registry.stall = self._rooms.scheduler.stall
        self._presence = Presence(self._registry, self._clients, self._rooms, statistics.report, observe)
        self._visits = context.visits
        self._unconfirmed = Unconfirmed(self._registry.unconfirmed, self._registry.subscriptions)
        self._blocks = EnforcedBlocks(context.blocks, self._registry)
        membership = Membership(
            rooms=self._rooms,
            listeners=(self._presence, self._visits),
            callbacks=callbacks,
            limits=limits,
            observe=observe,
            blocks=self._blocks,
            backend=self._calls,
            unconfirmed=self._unconfirmed,
            per_user_validator=self._per_user_validator,
        )
        self._server_subscriptions = ServerSubscriptions(
            self._rooms, membership, self._registry.subscriptions, limits, observe
        )
        self._directives = directives.Directives(
            registry=self._registry,
            clients=self._clients,
            rooms=self._rooms,
            membership=membership,
            subscriptions=self._server_subscriptions,
            unconfirmed=self._unconfirmed,
            limits=limits,
            observe=observe,
        )
        forwarder = None
        if isinstance(callbacks.publish, Forward):
            forwarder = Forwarder(callbacks.publish, context.forward, limits)
        self._commands = Commands(
            authenticator=authenticator,
            rooms=self._rooms,
            membership=membership,
            presence=self._presence,
            callbacks=callbacks,
            limits=limits,
            forwarder=forwarder,
            server_subscriptions=self._server_subscriptions,
            backend=self._calls,
            warnings=self._warnings,
        )
        self._forwarder = forwarder
        self._http_sessions = Sessions(feeds[0].settings)
        self._maintenance = Maintenance(
            self._clients,
            self._rooms,
            limits,
            pong_may_be_lost=self._http_sessions.pong_may_be_lost,
            pong_may_still_come=self._http_sessions.pong_may_still_come,
        )
        self._overload = Overload(limits.max_delay, self._rooms.reader_is_behind)
        self._running = False
        self._origin: LoopOrigin | None = None
        self._loop = OwnerLoop()
        self._tasks: list[asyncio.Task[None]] = []
        self._signals: list[DrainSignal] = []
        self._watched_signals: set[signal.Signals] = set()
        self._serves_http = feeds[0].settings.http_transports
        access = HubAccess(
            limits=limits,
            origins=self._origins,
            backend=backend,
            admission=self.admission,
            refused=self._refused,
            drain_before_server_stops=self._drain_before_server_stops,
            make_client=self._make_client,
            serve_client=self._serve_client,
        )
        self.http = HttpApplication(access, self._http_sessions, is_on=self._serves_http)

    # Starting and stopping

    async def start(self) -> Self:
        """Start serving clients.

        This works even if Redis is unavailable: clients can connect, and retry their subscriptions until Redis is back.
        """
        if self._running and self._origin:
            self._origin.check_repeated_start("the hub")
            return self
        self._lifecycle.on_start(lambda: self._blocks.are_known)
        self._origin = LoopOrigin()
        self._loop = OwnerLoop()
        allow_long_header_lines()
        if self._serves_http:
            mask_access_logs()
            self._http_sessions.start()
        self._registry.reset()
        self._running = True
        self.draining = False
        self._calls.start()
        self._directives.start()
        self._blocks.reset()
        self._start_loop("hub blocks", self._blocks.follow, 0.0)
        await self._private_fields.read()
        self._filter_private_fields()
        await self._rooms.start()
        await _try_to("register the hub", self._register)
        await self._blocks.wait_for_first_read()
        loops: list[tuple[str, Callable[[], Awaitable[None]], float]] = [
            ("hub", self._maintenance.check, self._maintenance.interval),
            ("hub positions", self._maintenance.record_quiet_rooms, self.limits.position_interval),
            ("hub outbox", self._follow_database, CHECK_INTERVAL_SECONDS),
            ("hub presence", self._presence.wait_and_write, 0.0),
            ("hub announcements", functools.partial(self._presence.follow, self._directives.received), 0.0),
            ("hub stalls", functools.partial(self._stall.recover, self._directives.execute_pending), 0.0),
            ("hub orders", self._directives.check, directives.CHECK_INTERVAL_SECONDS),
        ]
        if self._forwarder is not None:
            loops.append(("hub inputs", self._forwarder.end_overdue, self.limits.command_timeout / 10))
        if any(each.record_joins for each in self._rules.by_stream.values()):
            loops.append(("hub joins", self._visits.step, 0.0))
        if self._key_set is not None:
            loops.append(("hub keys", self._key_set.keep_fresh, 0.0))
        if self._serves_http:
            loops.append(("hub sessions", self._http_sessions.write, 0.0))
            loops.append(("hub inbox", self._http_sessions.read, 0.0))
        self._stall.start()
        for name, step, interval in loops:
            self._start_loop(name, step, interval)
        return self

    def _start_loop(self, name: str, step: Callable[[], Awaitable[None]], interval: float) -> None:
        health = LoopHealth(name, _log, self._observe, retry_delays=(0.5, 0.5), explain=_outage)
        loop = repeat(step, interval, health)
        task = self._supervisor.start_task(loop, name=f"zzol-relay-{name}", is_needed=lambda task: task in self._tasks)
        self._tasks.append(task)

    async def _follow_database(self) -> None:
        self._filter_private_fields()
        await self._rooms.durable.check()

    def _filter_private_fields(self) -> None:
        for stream in self.streams:
            self._rooms.filter_fields(stream, self._private_fields.of(stream))

    async def _register(self) -> None:
        await self._presence.write()
        await self._directives.check()

    async def stop(self) -> None:
        """Stop the hub and close all connections at once, so that clients reconnect to another server.

        To close the connections gradually, call ``drain`` first.
        """
        if not self._running:
            return
        if self._origin and self._origin.runs_in_another_thread:
            await self._origin.run(self.stop)
            return
        self._running = False
        self.draining = True
        try:
            with shield_from_cancel_scopes():
                await self._stop()
        finally:
            self._lifecycle.on_stop()

    async def _stop(self) -> None:
        while self._signals:
            self._signals.pop().restore()
        self._watched_signals.clear()
        self._overload.stop()
        tasks = self._tasks
        self._tasks = []
        await end_tasks(tasks)
        await self._directives.stop()
        await _try_to("save unconfirmed directives", functools.partial(self._unconfirmed.write, stopping=True))
        await _try_to("save the positions of idle rooms", self._maintenance.record_quiet_rooms)
        for client in self.clients:
            client.close(CloseCode.SHUTDOWN, "the server restarts")
        self._stall.stop()
        await self._rooms.stop()
        await self._calls.stop()
        await self._http_sessions.stop()
        if self._key_set is not None:
            await self._key_set.stop()
        await self._visits.stop()
        await self._presence.stop()
        await _try_to("unregister the hub", self._registry.sign_off)
        self._registry.close()

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    async def drain(self, deadline: Duration = 10.0, *, batch: int | None = None, pause: Duration = 0.1) -> int:
        """Close all connections in batches, so that clients reconnect and recover on another server.

        Existing clients receive close code 3001, and new ones are refused with HTTP 503. Until the hub has stopped,
        ``relay.health()`` reports that the process isn't ready.

        Args:
            deadline: How many seconds to wait before aborting the remaining connections.
            batch: How many connections to close at a time. The default is 100, or more if that is needed to finish
                within half the deadline.
            pause: Seconds between batches.

        Returns:
            The number of aborted connections.
        """
        deadline = to_timeout("deadline", deadline)
        pause = to_seconds("pause", pause)
        self.draining = True
        if self._running:
            self._lifecycle.on_drain()
        await _try_to("save the positions of idle rooms", self._maintenance.record_quiet_rooms)
        if batch is None:
            # Aim for half the deadline. With the defaults, 10,000 clients are closed in 50 batches of 200, taking 5 s.
            needed = math.ceil(2 * len(self) * pause / deadline) if deadline > 0 else len(self)
            batch = max(100, needed)
        return await close_all(self._clients.values(), deadline=deadline, batch=batch, pause=pause)

    def drain_on(self, *signals: signal.Signals, deadline: Duration = 10.0) -> DrainSignal:
        """Drain the hub when a signal arrives, then call the previous signal handler, such as uvicorn's.

        This only works in the main thread. In other threads, for example under a test client, it logs a warning and
        does nothing.

        Args:
            *signals: The signals that start the drain. The default is SIGTERM.
            deadline: See ``Hub.drain``.

        Returns:
            An object for waiting until the drain has finished. Use it if no other signal handler will stop your server:
                ``await hub.drain_on().wait()``.
        """
        require_loop("hub.drain_on()")
        deadline = to_timeout("deadline", deadline)
        signals = signals or (signal.SIGTERM,)
        drain_signal = DrainSignal(lambda: self.drain(deadline), signals)
        self._signals.append(drain_signal)
        self._watched_signals.update(signals)
        return drain_signal

    def _drain_before_server_stops(self) -> None:
        """Drain on shutdown signals. uvicorn closes WebSockets itself, but waits forever for streaming responses."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in {signal.SIGTERM, signal.SIGINT} - self._watched_signals:
            # Only take over signals that the web server handles. Otherwise nothing would end the process after the
            # drain.
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler:
                self.drain_on(number)

    # Web server integration

    async def websocket_handler(self, websocket: ServerConnection) -> None:
        """Handle a connection from ``websockets.asyncio.server.serve``.

        Also pass ``**hub.websocket_options`` to that function. This handler discards the handshake headers to save
        memory, so read any that you need before calling it.
        """
        headers: Iterable[tuple[str, str]] = ()
        if self._backend and websocket.request:
            # Use an iterator, so that the headers are freed once they have been read.
            headers = iter(list(websocket.request.headers.raw_items()))
        connection = WebSocketConnection(websocket)
        query = websocket.request.path.partition("?")[2] if websocket.request else ""
        await self.serve(connection, websocket.subprotocol or _subprotocol_from_query(query), headers=headers)
        await connection.finish()

    @property
    def websocket_options(self) -> dict[str, Any]:
        """Keyword arguments for ``websockets.asyncio.server.serve``: limits, subprotocols and handshake checks."""
        return server_options(self.limits, self.admission, self._refused)

    async def asgi(self, socket: asgi.AsgiSocket, *, identify: Identify | None = None) -> None:
        """Serve a Starlette or FastAPI WebSocket.

        ::

            @app.websocket("/ws")
            async def connect(socket: WebSocket):
                await hub.asgi(socket)

        Args:
            socket (WebSocket): The client's socket. Don't accept it yourself; the hub does that.
            identify: See ``Hub.serve``.
        """
        refusal = self.admission(asgi.header(socket.scope, "origin"), asgi.header(socket.scope, "host") or "")
        if refusal is not None:
            await asgi.refuse(socket, *refusal)
            return
        if (await socket.receive())["type"] != "websocket.connect":
            return
        subprotocol = select_subprotocol(socket.scope.get("subprotocols", ()))
        await socket.send({"type": "websocket.accept", "subprotocol": subprotocol})
        connection = asgi.AsgiConnection(socket)
        try:
            await self.serve(
                connection,
                subprotocol or _subprotocol_from_query(socket.scope.get("query_string", b"").decode("latin-1")),
                headers=asgi.headers(socket.scope),
                identify=identify,
            )
        finally:
            await connection.finish()

    async def serve(
        self,
        connection: Connection,
        subprotocol: str | None = None,
        *,
        headers: Iterable[tuple[str, str]] = (),
        identify: Identify | None = None,
    ) -> None:
        """Serve one client until it disconnects. Call ``Hub.admission`` before you accept the connection.

        Args:
            connection: The accepted WebSocket.
            subprotocol: The negotiated subprotocol. ``centrifuge-protobuf`` selects Protobuf; anything else selects
                JSON.
            headers: All handshake headers. The hub forwards those listed in ``Backend`` to your backend.
            identify: An async function that authenticates the client in place of a connection token, for example from a
                cookie. ``await identify(client)`` must return a ``Grant``, or raise ``TokenError`` to refuse the
                client. A ``Grant`` without a user is refused unless the hub has ``anonymous=True``.
        """
        codec = codec_of(binary=subprotocol == PROTOBUF_SUBPROTOCOL)
        client = self._make_client(connection, codec, "websocket", headers, identify)
        await self._serve_client(client, None)

    def _make_client(
        self,
        connection: Connection,
        codec: Codec,
        transport: str,
        headers: Iterable[tuple[str, str]],
        identify: Identify | None,
    ) -> Client:
        # Don't probe HTTP clients for lag: each of their pongs is a separate request, and may be lost.
        is_probed = self.limits.lag_seconds and transport == "websocket"
        client_class = ProbedClient if is_probed else Client
        client_id = self._registry.new_client_id(transport)
        client = client_class(client_id, connection, codec, self.limits, self._rooms.scheduler)
        client.transport = transport
        client.identify = identify
        if self._backend is not None:
            client.passed_headers = headers_to_forward(self._backend, headers, self._origins)
        return client

    async def _serve_client(self, client: Client, connect_fields: Reply | None) -> None:
        if self.draining or not self._running:
            if not self.draining:
                self._warnings.not_started()
            # The handshake was accepted before the drain began, so drain() may have missed this client.
            client.close(CloseCode.SHUTDOWN, "the server restarts")
        self._clients[client.id] = client
        self._observe(HubConnected())
        try:
            await Session(
                client, self._commands, self.limits, self._overload, self._stall, self._observe, connect_fields
            ).run()
        except Exception:
            _log.exception("a session failed")
            client.close(CloseCode.SERVER_ERROR, "the server failed")
        finally:
            del self._clients[client.id]
            self._server_subscriptions.forget(client)
            reason = "left" if client.closed_with is None else name_of(CloseCode, client.closed_with)
            self._observe(HubClosed(reason))

    def admission(self, origin: str | None, host: str) -> tuple[int, str] | None:
        """Decide whether to accept a handshake.

        Args:
            origin: The request's ``Origin`` header, if any.
            host: The request's ``Host`` header.

        Returns:
            None to accept the handshake, or the HTTP status and response text with which to refuse it.
        """
        if self.draining:
            return self._refuse_handshake("draining", "the server restarts; come back")
        if not self._running:
            self._warnings.not_started()
            return self._refuse_handshake("draining", "the hub was not started: async with hub")
        if len(self._clients) >= self.limits.connections:
            self._warnings.full(self.limits.connections)
            return self._refuse_handshake("full", "the server is full; come back later")
        if not origin_allowed(origin, host, self._origins):
            self._warnings.origin(origin or "")
            return self._refuse_handshake("origin", "this origin may not connect", HTTPStatus.FORBIDDEN)
        if not self._overload.admit_connection():
            return self._refuse_handshake("overload", "the server is overloaded; come back")
        return None

    def _refuse_handshake(
        self, reason: str, text: str, status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE
    ) -> tuple[int, str]:
        self._refused(reason)
        return status.value, text

    def _refused(self, reason: str) -> None:
        self._observe(HubRefused(reason))

    def _counts(self) -> tuple[int, int]:
        return len(self._server_subscriptions.by_user), self._rooms.occupied

    # Clients on this server

    def __len__(self) -> int:
        return len(self._clients)

    @property
    def clients(self) -> tuple[Client, ...]:
        """All clients connected to this server."""
        return tuple(self._clients.values())

    def members(self, channel: str) -> tuple[Member, ...]:
        """List the members of a channel.

        Args:
            channel: The channel, as ``stream:key``.

        Returns:
            Only the members on this server. ``Hub.presence`` covers all servers.
        """
        return self._rooms.members(self._rules.channel(channel))

    def send(self, channel: str, data: Any, *, latest: str | None = None) -> None:
        """Send a publication to a channel's members on this server only.

        ::

            hub.send("room:ABCD", {"ball": [3, 4]}, latest="frame")

        The publication has no offset, so clients that miss it can't recover it. Use this method for data that each
        server computes itself, such as animation frames.

        Args:
            channel: The channel, as ``stream:key``.
            data: The data to send.
            latest: See ``Relay.publish``.

        Raises:
            RefusedError: The hub does not serve the channel.
        """
        room = self._rooms.get(self._rules.channel(channel))
        if room:
            publication = publication_in(self._rules.of(room.channel), data)
            publication.latest = latest
            self._publish(room.channel, publication)
        else:
            name = self._rules.channel(channel)
            stream, _, key = (name if isinstance(name, str) else "").partition(":")
            if not key or stream not in self._rules.by_stream:
                raise unknown_channel()

    def _publish(self, channel: str, publication: Publication) -> None:
        if self._loop.hand_over(self._publish, channel, publication):
            return
        room = self._rooms.get(channel)
        if room:
            deliveries = room.publish((publication,))
            self._observe(HubDelivered(room.shard.stream, 0, deliveries))

    # Clients on all servers

    async def presence(self, channel: str) -> list[ClientInfo]:
        """List who is in a channel, on all servers.

        Args:
            channel: The channel, as ``stream:key``.

        Returns:
            One item for each connection.

        Raises:
            RefusedError: The hub does not serve the channel.
            BrokerError: Redis is unavailable.
        """
        channel = self._rules.channel(channel)
        self._rooms.shard_of(channel)
        return list((await self._presence.of(channel)).clients.values())

    def watch_presence(self, listener: PresenceListener) -> None:
        """Call a function whenever a client joins or leaves a channel on any server.

        During a Redis outage, notifications may be missed or duplicated. ``presence()`` is accurate again afterward.

        Args:
            listener: Called as ``listener(channel, joined, info)``.

        Raises:
            ConfigurationError: No stream announces joins. Set ``presence=True``, or ``Rules.joins`` for the stream.
        """
        if not self._presence.public:
            raise ConfigurationError("joins and leaves are not announced: create the hub with presence=True")
        refuse_async(presence_listener=listener)
        self._presence.listeners.append(listener)

    async def history(
        self, channel: str, limit: int = 0, since: tuple[int, str] | None = None, reverse: bool = False
    ) -> dict[str, Any]:
        """Read a channel's past publications, in the format that clients receive.

        ::

            newest = await hub.history("room:ABCD", limit=10, reverse=True)

        The number of publications is capped by ``Rules.history`` if that is set, and otherwise by
        ``Limits.replay_entries``. With ``Rules.per_user``, you get a spectator's view, which has no private data.

        In a durable stream, you can page through all of the channel's events in the outbox. To get the next page, pass
        the last publication's offset and the result's epoch as ``since``.

        Args:
            channel: The channel, as ``stream:key``.
            limit: The maximum number of publications. Use -1 for as many as possible, or 0 for just the position.
            since: Start after this position, given as ``(offset, epoch)``.
            reverse: Read from newer to older publications.

        Returns:
            A dict with the keys ``publications``, ``offset`` and ``epoch``. Use msgspec to serialize it.

        Raises:
            RefusedError: The hub does not serve the channel, is full, or cannot continue from ``since``.
            BrokerError: The history could not be read in time.
        """
        channel = self._rules.channel(channel)
        epoch = since[1] if since else ""

        async def read() -> dict[str, Any]:
            async with self._rooms.visit(channel, epoch) as room:
                # Catch up first, so that the result includes any event the caller has just published.
                await room.reach_end()
                return await room.history(limit, since, reverse, self._rooms.scheduler.take, protobuf=False, user="")

        origin = self._origin
        try:
            async with asyncio.timeout(self.limits.command_timeout):
                if not origin or not origin.runs_in_another_thread:
                    return await read()
                # Rooms start tasks, which would die with the caller's loop, so only the hub's loop may touch them.
                return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(read(), origin.loop))
        except TimeoutError:
            raise BrokerUnavailableError(f"the history of {channel} could not be read in time; try again") from None

    async def position(self, channel: str, entry_id: str) -> tuple[int, str]:
        """Return the position that clients see for an entry.

        In a durable stream, offsets are sequence numbers, which direct events don't have. For such a stream, this
        method always ignores ``entry_id`` and returns the channel's last sequence number as the offset.

        Args:
            channel: The entry's channel.
            entry_id: The entry ID returned by ``Relay.publish``.

        Returns:
            The offset and the epoch.

        Raises:
            RefusedError: The hub does not serve the channel.
            ValueError: ``entry_id`` is not a valid entry ID, and the stream is not durable.
            BrokerError: The epoch could not be read in time.
        """
        channel = self._rules.channel(channel)
        shard = self._rooms.shard_of(channel)
        durable = self._rooms.durable
        is_known_non_durable = durable.reader.epochs is not None and durable.epoch(shard.stream) is None
        known_epoch = shard.known_epoch
        if is_known_non_durable and known_epoch:
            # Fast path without a timer, because the HTTP API calls this for each publication.
            return offset_of(entry_id), known_epoch
        try:
            async with asyncio.timeout(self.limits.command_timeout):
                return await durable.position(channel) or (offset_of(entry_id), await shard.fetch_epoch())
        except TimeoutError:
            raise BrokerUnavailableError(f"the epoch of {channel} could not be read in time") from None

    async def disconnect(
        self,
        user: User | None = None,
        client: str | None = None,
        code: int = CloseCode.FORCE_DISCONNECT,
        reason: str = "",
        *,
        keep: Collection[str] = (),
    ) -> None:
        """Close a user's connections, or a single connection, on all servers.

        The clients first receive the events committed before this call. The call returns once every hub has closed the
        connections, so they receive nothing that you publish afterward. In a callback of one of these clients, or of a
        client that is connecting, it doesn't wait for other hubs. To stop the clients from connecting again, use
        ``Hub.block``.

        Args:
            user: The user whose connections to close.
            client: The ID of a single connection.
            code: The close code, from 3000 to 4999. See ``CloseCode`` for the codes that make clients reconnect.
            reason: A message for the client, up to 123 bytes long.
            keep: The IDs of connections to leave open.

        Raises:
            ValueError: Neither a user nor a client was given, or an argument is invalid.
            BrokerUnavailableError: Redis is unavailable, or a hub did not confirm within ``kick_wait`` plus a second.
        """
        check_close_code(code, reason)
        await self._directives.disconnect(user, client, int(code), reason, keep)

    async def subscribe(
        self,
        channel: str,
        user: User | None = None,
        client: str | None = None,
        *,
        info: Any = None,
        data: Any = None,
        since: tuple[int, str] | None = None,
        until: Moment | None = None,
        start_offset: int = 0,
    ) -> None:
        """Subscribe a user's current connections, or a single connection, on all servers.

        ::

            await hub.subscribe("room:ABCD", user="ann")

        If the hub's ``snapshot`` callback returns a snapshot, the clients start from it. Otherwise, they receive
        ``data``, followed by every event after this call.

        If you pass ``user``, a client that reconnects within a day keeps the subscription and recovers missed events.
        A client may also miss this call because its connection has dropped without the hub noticing yet. The hub can't
        recognize that client when it reconnects, so it subscribes all of the user's new connections.

        Args:
            channel: The channel, as ``stream:key``.
            user: The user whose connections to subscribe.
            client: The ID of a single connection.
            info: Information about the member to show in presence results.
            data: Initial data to send with the subscription, unless a snapshot replaces it.
            since: Send the events after this offset and epoch, instead of those after this call.
            until: When the subscription ends, as a Unix time or a timezone-aware time.
            start_offset: See ``Member.start_offset``. Only for durable streams.

        Raises:
            RefusedError: The hub does not serve the channel, a rule denies the user access, the user is blocked in this
                channel, or ``info`` or ``data`` is too large.
            ValueError: Neither a user nor a client was given, or an argument is invalid.
            BrokerError: Redis is unavailable.
        """

        async def position() -> tuple[int, str]:
            now = await self.history(channel)
            if start_offset:
                end = await self._rooms.durable.position(self._rules.channel(channel))
                check_start_offset_applies(start_offset, self._rules.channel(channel), end[0] if end else None)
            if since:
                return since[0], since[1] or now["epoch"]
            return now["offset"], now["epoch"]

        from_start = bool(since and since[0] == 0 and not since[1])
        options = Options(
            info, data, self._expiry(until), from_start=from_start, start_offset=checked_start_offset(start_offset)
        )
        await self._directives.subscribe(channel, user, client, options, position)

    async def unsubscribe(self, channel: str, user: User | None = None, client: str | None = None) -> None:
        """Remove a user, or a single connection, from a channel on all servers.

        The clients first receive the events committed before this call, which returns once every hub has confirmed.
        To stop the clients from subscribing again, use ``Hub.block``.

        Args:
            channel: The channel, as ``stream:key``.
            user: The user whose connections to remove.
            client: The ID of a single connection.

        Raises:
            RefusedError: The hub does not serve the channel.
            ValueError: Neither a user nor a client was given.
            BrokerUnavailableError: Redis is unavailable, or a hub did not confirm within ``kick_wait`` plus a second.
        """
        await self._directives.unsubscribe(channel, user, client)

    async def block(self, user: User, channel: str | None = None, *, until: Moment | None = None) -> None:
        """Kick a user and ban them from one channel, or from all servers.

        ::

            await hub.block("ann", "room:ABCD", until=time.time() + 600)

        The block is stored in the database and in Redis. If one of them is unavailable, this method writes the other
        and then raises an exception. To block a user as part of your own transaction, use ``Relay.block``.

        The user's clients first receive the events committed before this call. Like ``Hub.disconnect``, it waits for
        every hub. The block also cancels any ``Hub.subscribe`` call for this user in the blocked channels.

        If the user already has a longer block for the same channel, it stays. To shorten a block, lift it first.

        Args:
            user: The user to block.
            channel: Block the user only in this channel. By default, the user cannot connect to any server.
            until: When the block ends, as a Unix time or a timezone-aware time. By default, it lasts until it is
                lifted.

        Raises:
            RefusedError: The hub does not serve the channel, or there are too many blocks.
            ValueError: The user ID is empty, or ``until`` is not in the future.
            BrokerUnavailableError: Redis is unavailable, or a hub did not confirm within ``kick_wait`` plus a second.
            SQLAlchemyError: The database is unavailable.
        """
        await self._directives.block(user, channel, checked_end(until, self._clock()))

    async def unblock(self, user: User, channel: str | None = None) -> None:
        """Lift a block, in the database and in Redis.

        Args:
            user: The user that you passed to ``Hub.block``.
            channel: The channel that you passed to ``Hub.block``, if any.

        Raises:
            RefusedError: The hub does not serve the channel.
            ValueError: The user ID is empty.
            BrokerUnavailableError: Redis is unavailable.
            SQLAlchemyError: The database is unavailable.
        """
        await self._directives.unblock(user, channel)

    async def refresh(
        self, user: User | None = None, client: str | None = None, *, until: Moment | None = None
    ) -> None:
        """Change the expiration time of a user's connections, or of a single connection.

        Args:
            user: The user whose connections to change.
            client: The ID of a single connection.
            until: When the connections expire, as a Unix time or a timezone-aware time. By default, they never expire.

        Raises:
            ValueError: Neither a user nor a client was given, or ``until`` is not in the future.
            BrokerError: Redis is unavailable.
        """
        await self._directives.refresh(user, client, self._expiry(until))

    def _expiry(self, until: Moment | None) -> float:
        return 0.0 if until is None else real_end(until, self._clock())


# These are functions rather than methods of Hub to keep them out of the public API.


def is_overloaded(hub: Hub) -> bool:
    """Return whether the hub has recently refused work because it was overloaded."""
    return hub._overload.refused_recently


def per_user_validator_of(hub: Hub) -> PerUserValidator:
    """Return the validator for the hub's ``per_user`` rules."""
    return hub._per_user_validator


def suspicions_of(hub: Hub) -> list[Suspicion]:
    """Return the likely mistakes that the hub has noticed, for ``status``. This function is thread-safe."""
    return [*hub._per_user_validator.suspicions(), *hub._warnings.suspicions()]


def record_overload(hub: Hub) -> None:
    """Count a handshake that the web server has refused without calling ``Hub.admission``."""
    hub._overload.record_refusal()
    hub._refused("overload")


def log_refused_origins_to(hub: Hub, log: logging.LoggerAdapter[logging.Logger]) -> None:
    """Choose the logger that reports the origins of refused WebSockets."""
    hub._warnings.origin_log = log


def full_channel_name(hub: Hub, name: str) -> str:
    """Prefix a bare key with the hub's default stream, if it has one: ``ABCD`` becomes ``room:ABCD``."""
    return hub._rules.channel(name)


def check_accepts_direct(hub: Hub, channel: str) -> None:
    """Raise ``RefusedError`` if the channel's stream is durable and lacks ``Rules.ephemeral``."""
    hub._rooms.check_accepts_direct(channel)


def _subprotocol_from_query(query: str) -> str | None:
    """Return the subprotocol requested in the query string, which is how older clients select Protobuf."""
    if "protobuf" not in query:
        return None
    parameters = urllib.parse.parse_qsl(query)
    wants_protobuf = ("format", "protobuf") in parameters or ("cf_protocol", "protobuf") in parameters
    return PROTOBUF_SUBPROTOCOL if wants_protobuf else None


def _outage(error: BaseException) -> str | None:
    return str(error) if isinstance(error, KeysUnavailableError) else outage_text(error)


async def _try_to(what: str, step: Callable[[], Awaitable[None]]) -> None:
    try:
        await step()
    except BrokerError as error:
        _log.warning("the hub could not write to Redis", extra={"step": what, "error": str(error)})
