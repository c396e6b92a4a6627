"""Wire up the server's components, start them, and stop them in order."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import resource
import signal
import sys
import threading

import uvloop
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute, Mount, Route

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.loops import LoopHealth, repeat
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.listening import http_url, listen
from zzol_relay.base.log import get_logger
from zzol_relay.base.signals import DUPLICATE_WINDOW_SECONDS, STOP_SIGNALS
from zzol_relay.hub import Forward, Hub
from zzol_relay.metrics import Metrics
from zzol_relay.probes import serve_probes
from zzol_relay.server import garbage
from zzol_relay.server.api import Api
from zzol_relay.server.calls import Calls
from zzol_relay.server.config import Config, api_keys, backend_of, client_tokens, has_dashboard
from zzol_relay.server.dev import DevPage
from zzol_relay.server.listener import Listener
from zzol_relay.server.trimming import trimming
from zzol_relay.server.webhooks import declare_webhooks

_log = get_logger("zzol_relay.server")

_STOP_TIMEOUT_SECONDS = 25.0
"""Shutdown deadline. It allows up to 10 seconds to drain clients, 3 for HTTP calls and 8 for the poller."""
_SWITCH_INTERVAL_SECONDS = 0.0005


def run(settings: Settings, config: Config, *, dev: bool) -> None:
    """Serve until SIGTERM or SIGINT."""
    for name in ("uvicorn.error", "websockets.server"):
        # At INFO, these loggers report every connection.
        logging.getLogger(name).setLevel(logging.WARNING)
    _allow_open_files(config.limits.connections + 1024)
    _tune_gc_and_gil()
    uvloop.run(_serve(settings, config, dev))


async def _serve(settings: Settings, config: Config, dev: bool) -> None:
    stopping = _stop_on_signal()
    relay = Relay(settings.database_url, config.streams.values(), settings=settings)
    declare_webhooks(relay, config.webhooks)
    for schedule in config.recurring:
        process_of(relay).add_schedule(schedule)
    metrics = Metrics().attach(relay)
    hub = _make_hub(relay, config, dev)
    api = Api(Calls(relay, hub, config), api_keys(settings, dev=dev), config.limits)
    routes = _routes(relay, api, dev)
    async with contextlib.AsyncExitStack() as stack:
        if config.probe_port is not None:
            stack.enter_context(serve_probes(relay, config.probe_port, config.host))
        await stack.enter_async_context(relay)
        await stack.enter_async_context(hub)
        await stack.enter_async_context(trimming(relay, metrics))
        sockets = stack.enter_context(listen(config.host, config.port))
        address = http_url(config.host, sockets)
        if dev:
            page = await DevPage(relay, hub, address).start()
            routes += page.routes()
        app = api.wrap(Starlette(routes=routes))
        listener = Listener(
            app,
            hub,
            http_timeout=config.limits.http_timeout,
            local_pages=dev,
            http_transports=settings.http_transports,
        )
        collections = garbage.FullCollections(hub)
        stack.enter_context(collections.disabling_automatic())
        interval = garbage.CHECK_INTERVAL_SECONDS
        health = LoopHealth("garbage", _log, metrics, retry_delays=(interval, interval))
        async with asyncio.TaskGroup() as tasks:
            collecting = tasks.create_task(repeat(collections.check, interval, health), name="zzol-relay-garbage")
            process_of(relay).supervisor.watch(collecting, is_needed=lambda task: not stopping.is_set())
            tasks.create_task(listener.serve(sockets))
            _log.info("serving", extra={"address": address, "streams": ",".join(config.streams)})
            if dev:
                print(page.welcome(), flush=True)
            await stopping.wait()
            collecting.cancel()
            # Keep the API and the poller running while clients move to other servers.
            await hub.drain()
            listener.should_exit = True


def _make_hub(relay: Relay, config: Config, dev: bool) -> Hub:
    return relay.hub(
        *config.streams,
        tokens=client_tokens(relay.settings, config, dev=dev),
        backend=backend_of(relay.settings, config),
        anonymous=any(stream.subscribe == "anyone" for stream in config.streams.values()),
        origins=config.origins,
        # Force the event type, so that a client can't pass its message off as a backend event.
        publish=Forward("client"),
        presence=config.presence,
        binary=config.binary,
        rules=config.rules,
        default_stream=config.default_stream,
        limits=config.limits,
    )


def _routes(relay: Relay, api: Api, dev: bool) -> list[BaseRoute]:
    async def live(request: Request) -> Response:
        health = relay.health()
        return _probe("live", health.live, () if health.live else health.reasons)

    async def ready(request: Request) -> Response:
        health = relay.health()
        return _probe("ready", health.ready, health.problems if health.ready else health.reasons)

    scrapes = ThreadPool("metrics", 4)

    async def metrics(request: Request) -> Response:
        if not dev:
            api.authorize(request.scope)
        return Response(await scrapes.run(generate_latest), media_type=CONTENT_TYPE_LATEST)

    routes: list[BaseRoute] = [
        Route("/api/{method}", api, methods=["POST"]),
        Route("/api", api, methods=["POST"]),
        Route("/live", live),
        Route("/ready", ready),
        Route("/metrics", metrics),
    ]
    if not dev and has_dashboard(relay.settings):
        routes.append(Mount("/dashboard", relay.dashboard()))
    return routes


def _probe(name: str, good: bool, reasons: tuple[str, ...]) -> Response:
    return JSONResponse({name: good, "reasons": reasons}, 200 if good else 503)


def _stop_on_signal() -> asyncio.Event:
    """Install signal handlers, and return an event that the first stop signal sets.

    A second signal or a shutdown timeout ends the process immediately. SIGTERMs that arrive within
    ``DUPLICATE_WINDOW_SECONDS`` of the first count as one signal.
    """
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    window: asyncio.Task[None] | None = None

    def end(why: str) -> None:
        _log.error("exiting without a graceful shutdown; other servers take over", extra={"why": why})
        os._exit(1)

    def stop() -> None:
        _log.info("stopping")
        stopping.set()

    async def stop_after_duplicates() -> None:
        await asyncio.sleep(DUPLICATE_WINDOW_SECONDS)
        # After a stall, the loop runs timers first. Yield so that queued signals are still treated as duplicates.
        await asyncio.sleep(0.001)
        stop()

    def on_signal(number: signal.Signals) -> None:
        nonlocal window
        if stopping.is_set() or (window and number is signal.SIGINT):
            end("a second signal")
        if window:
            return
        if number is signal.SIGTERM:
            window = loop.create_task(stop_after_duplicates())
        else:
            stop()
        timer = threading.Timer(_STOP_TIMEOUT_SECONDS, end, ("the graceful shutdown timed out",))
        timer.daemon = True
        timer.start()

    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, on_signal, number)
    return stopping


def _tune_gc_and_gil() -> None:
    """Keep the garbage collector and the relay's threads from holding up the event loop."""
    # Keep the garbage collector from rescanning the imported modules.
    gc.freeze()
    # The loop releases the GIL on every system call, and by default a busy thread could then hold it for 5 ms.
    sys.setswitchinterval(_SWITCH_INTERVAL_SECONDS)


def _allow_open_files(needed: int) -> None:
    """Raise the open file limit, which often defaults to 1,024. Each connection needs a file descriptor."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = needed if hard == resource.RLIM_INFINITY else hard
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, allowed), hard))
    except (ValueError, OSError):
        allowed = soft
    if allowed < needed:
        _log.warning("too few open files for the limit 'connections'; raise ulimit -n", extra={"needed": needed})
