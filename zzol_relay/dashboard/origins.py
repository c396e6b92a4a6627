"""Refuses forms that other web sites send in a visitor's name."""

from __future__ import annotations

from urllib.parse import urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import Request


def check_sender(request: Request, *, scripts: bool) -> None:
    """Refuse (403) a form that no page of the dashboard has sent: another site could act in the visitor's name (CSRF).

    Browsers say where a form comes from, and no page can change that. They use ``Sec-Fetch-Site`` over TLS and on
    loopback, and ``Origin`` everywhere. Scripts send neither. Allow ``scripts`` only if the request proves who sent it.
    """
    site, origin = request.headers.get("sec-fetch-site"), request.headers.get("origin")
    if site is None and origin is None:
        if scripts:
            return
        raise HTTPException(
            403, "No browser has sent this form. A script must send the dashboard's token or the header Origin."
        )
    if site in ("same-origin", "none"):
        return
    # Compare without ports, because proxies drop them. No other site can add X-Forwarded-Host.
    # Each proxy on the way may add its own to that header.
    hosts = (request.headers.get("host", ""), *request.headers.get("x-forwarded-host", "").split(","))
    requested_hosts = {_host(f"http://{host.strip()}") for host in hosts}
    if site is not None or _host(origin or "") not in requested_hosts - {None}:
        raise HTTPException(
            403,
            f"This form was sent by a page of {origin or 'another site'}, not by this dashboard."
            " If this is the dashboard's address, let your proxy pass on the header Host.",
        )


def _host(address: str) -> str | None:
    try:
        parts = urlsplit(address)
        return parts.hostname if parts.scheme in ("http", "https") else None
    except ValueError:
        return None
