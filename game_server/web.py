"""Plain HTTP on the game's port: the page, QR codes and probes."""

from __future__ import annotations

import io
import re
from http import HTTPStatus
from importlib.resources import files
from typing import Any
from urllib.parse import unquote

import msgspec
import segno
from websockets.datastructures import Headers
from websockets.http11 import Request, Response

from game_server.rules.join_codes import parse_code
from zzol_relay import Relay
from zzol_relay.hub import Hub

__all__ = ["qr_code", "static_file", "with_pages"]

_SOCKET_PATH = "/ws"
_HOST = re.compile(r"[A-Za-z0-9.\-\[\]:]{1,255}")
_SHARD = re.compile(r"shard=[0-9]{1,5}")
_CONTENT_TYPES = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
    "png": "image/png",
    "woff2": "font/woff2",
}
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:;"
    " font-src 'self'; manifest-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_FILES = {
    f"/{file.name}": (_CONTENT_TYPES[extension], file.read_bytes())
    for file in files(__package__).joinpath("static").iterdir()
    if (extension := file.name.rpartition(".")[2]) in _CONTENT_TYPES
}
_FILES["/"] = _FILES["/index.html"]


def with_pages(hub: Hub, relay: Relay) -> dict[str, Any]:
    """Return the hub's options for ``websockets.serve``, extended to handle plain HTTP requests."""
    options = hub.websocket_options
    ask_hub = options["process_request"]

    def answer(connection: Any, request: Request) -> Any:
        path = request.path.partition("?")[0]
        if path == _SOCKET_PATH and "Upgrade" in request.headers:
            return ask_hub(connection, request)
        if path in ("/live", "/ready"):
            return _probe(path[1:], relay, hub.draining)
        return qr_code(request.path, request.headers) or static_file(path)

    return options | {"process_request": answer}


def _probe(name: str, relay: Relay, draining: bool) -> Response:
    health = relay.health()
    ok = health.live if name == "live" else health.ready and not draining
    status = HTTPStatus.OK if ok else HTTPStatus.SERVICE_UNAVAILABLE
    return _response(status, "application/json", msgspec.json.encode({name: ok}))


def static_file(path: str) -> Response:
    """Serve a static file, or the main page for a join link such as ``/ABCD``, with or without stray punctuation.

    Any other path gets the main page with a 404 status, so that a player with a broken link can type the code.
    """
    if path in _FILES:
        return _response(HTTPStatus.OK, *_FILES[path])
    is_join_link = parse_code(re.sub("[^A-Za-z0-9]", "", unquote(path))) is not None
    return _response(HTTPStatus.OK if is_join_link else HTTPStatus.NOT_FOUND, *_FILES["/"])


def qr_code(url: str, headers: Headers) -> Response | None:
    """Serve ``/qr/ABCD.svg``, a QR code for the room's join link. Return None for any other path."""
    path, _, query = url.partition("?")
    shard = f"?{query}" if _SHARD.fullmatch(query) else ""
    code = parse_code(path.removeprefix("/qr/").removesuffix(".svg"))
    host = headers.get("Host", "")
    if not path.startswith("/qr/") or code is None or not _HOST.fullmatch(host):
        return None
    scheme = "https" if headers.get("X-Forwarded-Proto") == "https" else "http"
    picture = io.BytesIO()
    link = f"{scheme}://{host}/{code}{shard}"
    segno.make(link, error="m").save(picture, kind="svg", scale=4, border=1, xmldecl=False)
    return _response(HTTPStatus.OK, _CONTENT_TYPES["svg"], picture.getvalue())


def _response(status: HTTPStatus, content_type: str, body: bytes) -> Response:
    headers = Headers({
        "Content-Type": content_type,
        "Content-Length": str(len(body)),
        "Content-Security-Policy": _CONTENT_SECURITY_POLICY,
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-cache",
        "Connection": "close",
    })  # fmt: skip
    return Response(status.value, status.phrase, headers, body)
