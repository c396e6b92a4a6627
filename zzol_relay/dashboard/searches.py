"""Remember the viewer's latest payload searches in a cookie, so that a URL can name a search without its text.

The text may be personal data. It must stay out of access logs and out of the database, but Back and Cancel have to
work, whichever dashboard process answers.
"""

from __future__ import annotations

import base64
import secrets

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from zzol_relay.dashboard.origins import uses_https
from zzol_relay.dashboard.pages import root

SEARCH_COOKIE = "zzol_searches"
EXPIRED = "This payload search has expired, or was made in another browser. Search again."
_MAX_TEXT_LENGTH = 200
_MAX_COOKIE_LENGTH = 1800
_LIFETIME_SECONDS = 3600


def new_search_key() -> str:
    return secrets.token_hex(4)


def search_text(request: Request) -> str | None:
    """Return the text of the search that the URL names: '' if it names none, or None if the text is gone."""
    key = request.query_params.get("search")
    return _read(request).get(key) if key else ""


def remember_search(request: Request, response: Response, key: str, text: str) -> None:
    searches = _read(request) | {key: text[:_MAX_TEXT_LENGTH]}
    while len(value := _encode(searches)) > _MAX_COOKIE_LENGTH:
        del searches[next(iter(searches))]
    response.set_cookie(
        SEARCH_COOKIE, value, max_age=_LIFETIME_SECONDS, path=root(request) or "/", secure=uses_https(request),
        httponly=True, samesite="strict",
    )  # fmt: skip


def _encode(searches: dict[str, str]) -> str:
    return base64.urlsafe_b64encode(msgspec.json.encode(searches)).decode().rstrip("=")


def _read(request: Request) -> dict[str, str]:
    try:
        value = base64.urlsafe_b64decode(request.cookies.get(SEARCH_COOKIE, "") + "==")
        return msgspec.json.decode(value, type=dict[str, str])
    except (ValueError, msgspec.DecodeError):
        return {}
