"""Checks which web pages may connect. Browsers do not apply CORS to WebSockets, so the server must check the origin."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection
from contextlib import suppress
from urllib.parse import urlsplit

from zzol_relay.base.errors import ConfigurationError

_ORIGIN = re.compile(
    r"(?P<scheme>[a-z][a-z0-9+.-]*)://(?P<wildcard>\*\.)?(?P<host>[a-z0-9._-]+|\[[0-9a-f:.]+\])(?::(?P<port>[0-9]{1,5}))?"
)
_WRITTEN = re.compile(r"([^/]*://)([^/?#:]*)([^/?#]*)(.*)", re.DOTALL)
_DEFAULT_PORTS = {"http": 80, "https": 443}
_FILE = "file://"
_MAX_LOGGED_ORIGIN_CHARS = 200
_AMBIGUOUS = frozenset("ßς\u200c\u200d")
"""Python and browsers convert host names containing these characters to different ASCII names."""


def checked_origins(origins: Collection[str]) -> frozenset[str]:
    """Normalize origins to the form that browsers send.

    Raise ``ConfigurationError`` for an origin that would match no site or every site.
    """
    return frozenset(map(_normalize, [origins] if isinstance(origins, str) else origins))


def _parts(text: str) -> tuple[str, ...]:
    """Split ``text`` into scheme, host, port and path. Without a scheme, the whole string counts as the host."""
    written = _WRITTEN.fullmatch(text)
    if written is None:
        return "", text, "", ""
    return written.groups()


def _normalize(origin: str) -> str:
    def refused(advice: str) -> ConfigurationError:
        return ConfigurationError(f"origin {origin!r}: {advice}")

    text = origin.strip().lower()
    if text in (_FILE, _FILE + "/"):
        return _FILE
    scheme, host, port, path = _parts(text)
    if host in ("*", "null") or (re.fullmatch(r"\*\.[^.]*\.?", host) and host != "*.localhost"):
        raise refused("this would let every site connect; list yours as scheme://host or scheme://*.domain")
    if not host.isascii() and _AMBIGUOUS.isdisjoint(host):
        with suppress(UnicodeError):
            host = host.encode("idna").decode()
    if not host.isascii():
        raise refused("write this name in its ASCII form, xn--…")
    match = _ORIGIN.fullmatch(scheme + host + port)
    if match is None or int(match["port"] or 0) > 65535 or "://" in path:
        raise refused(
            "write one scheme://host[:port], such as https://game.example, https://*.game.example or tauri://localhost"
        )
    if match["scheme"] in ("ws", "wss"):
        raise refused("name the web page that connects, such as https://game.example, not the WebSocket")
    sent = f"{scheme}{match['wildcard'] or ''}{match['host']}"
    if match["port"] and int(match["port"]) != _DEFAULT_PORTS.get(match["scheme"]):
        sent += f":{int(match['port'])}"
    if path not in ("", "/"):
        raise refused(f"an origin has no path, and allows all pages of its site; write {sent}")
    return sent


def _listed(origin: str, allowed: Collection[str]) -> bool:
    match = _ORIGIN.fullmatch(origin)
    if match is None or match["wildcard"]:
        return origin == _FILE and origin in allowed
    scheme, _, address = origin.partition("://")
    parents = (each.removeprefix(f"{scheme}://*") for each in allowed if each.startswith(f"{scheme}://*."))
    return origin in allowed or any(address.endswith(parent) and address != parent for parent in parents)


def origin_allowed(origin: str | None, host: str, allowed: Collection[str]) -> bool:
    """Return whether a page from ``origin`` may open a WebSocket to ``host``.

    Requests without an origin don't come from a browser, and are allowed. A page may always connect back to its own
    host if that is an IP address or localhost. Other names must be listed in ``allowed``, because attackers could point
    their own domain at our address (DNS rebinding).
    """
    if origin is None or _listed(origin.lower(), allowed):
        return True
    try:
        parts = urlsplit(origin)
        if parts.scheme not in ("http", "https") or parts.netloc.lower() != host.lower():
            return False
        name = parts.hostname or ""
    except ValueError:
        return False
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name == "localhost"
    return True


def origin_for_log(origin: str) -> str:
    """Shorten a client's origin and reduce it to ASCII."""
    return origin[:_MAX_LOGGED_ORIGIN_CHARS].encode("ascii", "replace").decode()
