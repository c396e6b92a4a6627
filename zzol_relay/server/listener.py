"""One port for HTTP and WebSockets.

uvicorn serves HTTP. It hands each WebSocket to the websockets library, not to ASGI: only there can the hub encode a
frame once for a whole room, and limit the frames of a client.

A connection begins in ``http_guards``, which builds on ``http_parser``. A WebSocket goes on in ``websocket_server``,
and a streaming response in ``http_transports``. Each names the private parts of the libraries that it relies on.
This file relies on ``uvicorn.Server.capture_signals``, and on uvicorn taking any callable in place of a protocol class.
"""

from __future__ import annotations

import contextlib
import functools
import socket
from collections.abc import Callable, Iterator
from typing import Any, cast

import uvicorn
from starlette.types import ASGIApp

from zzol_relay.base.log import get_logger
from zzol_relay.hub.hub import Hub, record_overload
from zzol_relay.hub.wire.request_limits import RefusalLog
from zzol_relay.server.handshakes import MAX_PER_ITERATION, Handshakes
from zzol_relay.server.http_guards import UVICORN, GuardedHttp, check_uvicorn
from zzol_relay.server.http_transports import OfferingHttp, with_http_transports
from zzol_relay.server.websocket_server import WebSocketServer

_log = get_logger("zzol_relay.server")

_KEEP_ALIVE_SECONDS = 75
"""Longer than the 60 s of most load balancers, so that they do not send a call into a closing connection."""
_BACKLOG = 2048
"""Connections that wait in the kernel to be accepted, such as a reconnect storm after a restart."""
_GRACEFUL_SHUTDOWN_SECONDS = 3


class Listener(uvicorn.Server):
    """Serves ``app`` and the hub until ``should_exit`` is set. ``local_pages`` allows all origins on this machine."""

    def __init__(
        self, app: ASGIApp, hub: Hub, *, http_timeout: float, local_pages: bool, http_transports: bool = False
    ) -> None:
        check_uvicorn()
        handshakes = Handshakes(refused=functools.partial(record_overload, hub))
        protocol: Callable[..., GuardedHttp] = GuardedHttp
        if http_transports:
            app = with_http_transports(app, hub, local_pages=local_pages)
            if UVICORN.is_known:
                protocol = functools.partial(OfferingHttp, limits=hub.limits)
        http = functools.partial(protocol, timeout=http_timeout, handshakes=handshakes, log=RefusalLog(_log))
        websockets = WebSocketServer(hub, local_pages=local_pages)
        config = uvicorn.Config(
            app,
            http=cast("Any", http),
            ws=cast("Any", websockets.connection),
            lifespan="off",
            log_config=None,
            access_log=False,
            server_header=False,
            backlog=_BACKLOG,
            # The hub and the API have limits of their own. This one would refuse the probes too.
            limit_concurrency=None,
            timeout_keep_alive=_KEEP_ALIVE_SECONDS,
            timeout_graceful_shutdown=_GRACEFUL_SHUTDOWN_SECONDS,
        )
        super().__init__(config)

    async def serve(self, sockets: list[socket.socket] | None = None) -> None:
        # uvloop accepts one connection per socket and loop iteration. Under overload, iterations are long, so calls and
        # probes would wait for seconds behind the clients that are to be refused.
        with contextlib.ExitStack() as stack:
            if sockets:
                copies = [stack.enter_context(each.dup()) for each in sockets for _ in range(MAX_PER_ITERATION - 1)]
                sockets = sockets + copies
            await super().serve(sockets)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the caller, which drains the hub first."""
        yield
