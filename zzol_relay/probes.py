"""HTTP probes for orchestrators and monitoring: ``/live``, ``/ready``, ``/status`` and ``/metrics``.

``serve_probes`` and ``zzol-relay worker --probe-port`` serve the probes on a dedicated port. To serve them from your
own web server, mount the WSGI application returned by ``probes_app``. The probes expose no event data, but they are
unauthenticated, so the dedicated server listens only on localhost by default.
"""

from __future__ import annotations

import dataclasses
import socket
import threading
from collections.abc import Callable, Iterable
from socketserver import TCPServer, ThreadingMixIn
from typing import TYPE_CHECKING, Any, Self
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

import orjson

from zzol_relay.app import Relay
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.listening import ALL_ADDRESSES
from zzol_relay.base.log import get_logger
from zzol_relay.operations.process_health import SingleFlight
from zzol_relay.version import __version__

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

__all__ = ["ProbeServer", "probes_app", "serve_probes"]

_log = get_logger("zzol_relay.probes")

_STATUS_TIMEOUT_SECONDS = 2.0

Response = tuple[str, object]
"""An HTTP status line and a response body to encode as JSON."""


def probes_app(relay: Relay, registry: CollectorRegistry | None = None) -> WSGIApplication:
    """Return a WSGI application that serves the probes for ``relay``.

    ``/live`` and ``/ready`` respond immediately with a 200 or 503 status and a list of reasons. ``/status`` reports on
    the database, Redis and the backlog within two seconds, even if a server hangs. If prometheus-client is installed,
    ``/metrics`` exposes ``registry``, which defaults to the global registry.
    """
    status = SingleFlight(relay.status, "zzol-relay-status")
    metrics = _metrics_app(registry)

    def check(name: str) -> Response:
        health = relay.health()
        if getattr(health, name):
            return "200 OK", {name: True, "reasons": health.problems if name == "ready" else ()}
        return "503 Service Unavailable", {name: False, "reasons": health.reasons}

    pages: dict[str, Callable[[], Response]] = {
        "/live": lambda: check("live"),
        "/ready": lambda: check("ready"),
        "/status": lambda: ("200 OK", _status(relay, status)),
    }

    def app(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        path, method = environ.get("PATH_INFO", ""), environ["REQUEST_METHOD"]
        answer: object
        headers = [("Content-Type", "application/json"), ("Cache-Control", "no-store")]
        if method not in ("GET", "HEAD"):
            line, answer = "405 Method Not Allowed", {"error": "use GET or HEAD"}
            headers.append(("Allow", "GET, HEAD"))
        elif path == "/metrics" and metrics is not None:
            return metrics(environ, start_response)
        elif path in pages:
            line, answer = pages[path]()
        else:
            line, answer = "404 Not Found", {"error": "the probes are /live, /ready, /status and /metrics"}
        body = orjson.dumps(answer, option=orjson.OPT_NAIVE_UTC | orjson.OPT_UTC_Z)
        start_response(line, [*headers, ("Content-Length", str(len(body)))])
        return [] if method == "HEAD" else [body]

    return app


class ProbeServer:
    """A small web server that runs on background threads. Used as a context manager, it stops on exit.

    Pass ``port=0`` to pick a free port, and read the result from the ``port`` attribute. Idle clients are disconnected
    after five seconds. Raises ``ConfigurationError`` if the server can't listen on the given address.
    """

    def __init__(self, app: WSGIApplication, host: str, port: int) -> None:
        try:
            self._server = _make_server(host, port)
        except (OSError, OverflowError) as error:
            raise ConfigurationError(f"cannot serve the probes at {host} port {port}: {error}") from None
        self._server.set_app(app)
        self.port: int = self._server.server_port
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.1,), name="zzol-relay-probes", daemon=True
        )
        self._thread.start()
        _log.info("serving the probes", extra={"host": host, "port": self.port})

    def stop(self) -> None:
        # A forked child doesn't inherit the thread, so shutdown() would wait for it forever.
        if self._thread.is_alive():
            self._server.shutdown()
        self._server.server_close()
        self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()


def serve_probes(
    relay: Relay, port: int, host: str = "127.0.0.1", registry: CollectorRegistry | None = None
) -> ProbeServer:
    """Serve the probes for ``relay``. Start the server before the relay, and stop it after the relay."""
    return ProbeServer(probes_app(relay, registry), host, port)


class _Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True
    # stop() must not wait for slow clients.
    block_on_close = False

    def server_bind(self) -> None:
        # Bypass HTTPServer.server_bind(), whose DNS lookup of the hostname can be slow.
        TCPServer.server_bind(self)
        self.server_name, self.server_port = str(self.server_address[0]), int(self.server_address[1])
        self.setup_environ()

    def handle_error(self, request: Any, client_address: Any) -> None:
        _log.debug("the connection of a probe broke", exc_info=True)


class _Server6(_Server):
    address_family = socket.AF_INET6


class _DualStackServer(_Server6):
    def server_bind(self) -> None:
        self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().server_bind()


def _make_server(host: str, port: int) -> _Server:
    if host != ALL_ADDRESSES:
        server = _Server6 if ":" in host else _Server
        return server((host, port), _Handler)
    if socket.has_dualstack_ipv6():
        return _DualStackServer(("::", port), _Handler)
    return _Server(("0.0.0.0", port), _Handler)  # noqa: S104 - the user has asked for all addresses


class _Handler(WSGIRequestHandler):
    timeout = 5.0

    def log_message(self, format: str, *args: Any) -> None:
        _log.debug("probe", extra={"request": format % args})


def _status(relay: Relay, status: SingleFlight[Any]) -> dict[str, Any]:
    found = error = None
    try:
        found = status(_STATUS_TIMEOUT_SECONDS)
    except Exception as failure:
        # Report only the exception type: the probes are unauthenticated, and the message could leak internal details.
        error = type(failure).__name__
    return {
        "relay": relay.name,
        "version": __version__,
        "health": dataclasses.asdict(relay.health()),
        "redis": {"circuit": relay.circuit},
        "database": {"answers": found is not None, "error": error},
        "backlog": None if found is None else dataclasses.asdict(found.backlog),
        "counters": relay.counters,
        "errors": relay.errors(),
    }


def _metrics_app(registry: CollectorRegistry | None) -> WSGIApplication | None:
    try:
        from prometheus_client import REGISTRY, make_wsgi_app
    except ImportError:
        return None
    app: WSGIApplication = make_wsgi_app(registry if registry is not None else REGISTRY)
    return app
