"""Protect the dashboard's forms against cross-site request forgery (CSRF)."""

from __future__ import annotations

from urllib.parse import urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import Request


def check_csrf(request: Request, *, scripts: bool) -> None:
    """Raise a 403 error unless the form was submitted from one of the dashboard's own pages.

    Browsers identify a form's source in headers that pages can't forge: ``Sec-Fetch-Site`` over TLS and on loopback,
    and ``Origin`` everywhere. Non-browser clients send neither. Pass ``scripts=True`` to accept such requests, but only
    if the request itself proves who sent it, as with a token or password.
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
    if site is None and origin == "null":
        raise HTTPException(
            403,
            "The browser reports that this form came from a hidden origin, not from this dashboard."
            " If you did submit it here, your proxy probably adds the header 'Referrer-Policy: no-referrer'."
            " Remove that header, or set it to 'same-origin'.",
        )
    # Ignore ports, because proxies drop them. X-Forwarded-Host is safe to use because another site can't set it. It may
    # list several hosts, one per proxy.
    hosts = (request.headers.get("host", ""), *request.headers.get("x-forwarded-host", "").split(","))
    requested_hosts = {_host(f"http://{host.strip()}") for host in hosts}
    if site is not None or _host(origin or "") not in requested_hosts - {None}:
        if origin == "null":
            raise HTTPException(403, "This form was submitted from another site, not from this dashboard.")
        raise HTTPException(
            403,
            f"This form was submitted from {origin or 'another site'}, not from this dashboard."
            " If that is the dashboard's own address, configure your proxy to forward the Host header.",
        )


def _host(address: str) -> str | None:
    try:
        parts = urlsplit(address)
        return parts.hostname if parts.scheme in ("http", "https") else None
    except ValueError:
        return None


def uses_https(request: Request) -> bool:
    """Return whether the client sent this form over TLS, either to this server or to a proxy.

    This reads the proxy headers directly, because by default uvicorn ignores them if the proxy is on another host. They
    don't have to be trustworthy: a client that forges them only restricts its own cookie.
    """
    headers = request.headers
    # Each proxy on the way may add its own scheme. The first one is the client's.
    forwarded_scheme = headers.get("x-forwarded-proto", "").partition(",")[0].strip()
    is_from_https_page = "sec-fetch-site" in headers and headers.get("origin", "").startswith("https://")
    return request.url.scheme == "https" or forwarded_scheme == "https" or is_from_https_page
