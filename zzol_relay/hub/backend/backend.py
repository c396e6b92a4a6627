"""Configure the hub's HTTP calls to the backend, and select the client headers to forward."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection, Iterable, Set
from typing import Annotated, Any

from msgspec import Meta

from zzol_relay.base.config.parsing.key_forms import unwrapped
from zzol_relay.base.config.parsing.placeholders import refuse_placeholder
from zzol_relay.base.config.parsing.times import DurationField, time_field
from zzol_relay.base.config.parsing.values import read
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.http_client import checked_url
from zzol_relay.hub.wire.origins import origin_allowed

CALLS = ("connect", "subscribe", "publish", "rpc")
SECRET_HEADER = "X-Zzol-Secret"  # noqa: S105

_MIN_SECRET_LENGTH = 20
_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_VALUE = re.compile(r"[\t -~]*")
_RESERVED_HEADER = re.compile(
    rf"{SECRET_HEADER}|content-.*|host|connection|keep-alive|upgrade|expect|te|trailer|(transfer|accept)-encoding", re.I
)
_KINDS: dict[str, Any] = {
    "timeout": Annotated[float, Meta(gt=0, le=3600, extra={"unit": "s"})],
    "in_flight": Annotated[int, Meta(ge=2, le=10_000)],
    "headers": tuple[str, ...],
    "cookies": tuple[str, ...],
}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Backend:
    """Settings for the HTTP calls with which a hub delegates decisions to your backend.

    ::

        relay.hub("room", tokens=tokens, backend=Backend(rpc=url, secret=secret))

    Requests and responses follow Centrifugo's proxy protocol. See docs/clients/backend.md.

    Raises:
        ConfigurationError: A value is invalid.
    """

    secret: str = dataclasses.field(repr=False)
    """A shared secret of at least 20 characters, sent with every call in the ``X-Zzol-Secret`` header."""
    connect: str | None = dataclasses.field(default=None, repr=False)
    """The URL that authenticates clients that connect without a token."""
    subscribe: str | None = dataclasses.field(default=None, repr=False)
    """The URL that authorizes subscriptions in streams with ``Rules(subscribe="backend")``."""
    publish: str | None = dataclasses.field(default=None, repr=False)
    """The URL that authorizes publishing in streams with ``Rules(publish="backend")``."""
    rpc: str | None = dataclasses.field(default=None, repr=False)
    """The URL that handles RPCs from clients."""
    timeout: DurationField = time_field(default=1.0)
    """The timeout for each call. Must be less than ``Limits.command_timeout``."""
    in_flight: int = 128
    """The maximum number of concurrent calls of each kind. A single user is limited to one sixteenth of this."""
    headers: Collection[str] = ()
    """The names of the headers to forward from a client's handshake to the backend."""
    cookies: Collection[str] = ()
    """The names of the cookies to forward. To forward all cookies, list ``Cookie`` in ``headers`` instead."""

    def __post_init__(self) -> None:
        urls = {name: getattr(self, name) for name in CALLS}
        values = {name: checked_url(name, url) for name, url in urls.items() if url is not None}
        if not values:
            raise ConfigurationError(f"give the URL of at least one call: {', '.join(CALLS)}")
        for name, kind in _KINDS.items():
            value = getattr(self, name)
            values[name] = read(name, tuple(value) if isinstance(value, Set) else value, kind)
        secret = unwrapped(self.secret) if isinstance(self.secret, str) else ""
        values["secret"] = secret
        refuse_placeholder("the backend's secret", secret)
        if len(secret) < _MIN_SECRET_LENGTH or not _VALUE.fullmatch(secret):
            raise ConfigurationError(
                f"the secret needs at least {_MIN_SECRET_LENGTH} ASCII characters; 'openssl rand -hex 32' makes one"
            )
        for name, value in values.items():
            object.__setattr__(self, name, value)
        for name in (*self.headers, *self.cookies):
            if not _NAME.fullmatch(name) or name == "*":
                raise ConfigurationError(f"{name!r} is not the name of a header or a cookie")
        for name in self.headers:
            if _RESERVED_HEADER.fullmatch(name):
                raise ConfigurationError(
                    f"headers: {name} is reserved and cannot be forwarded to the backend; remove it"
                )


def headers_to_forward(
    backend: Backend, handshake: Iterable[tuple[str, str]], origins: Collection[str]
) -> dict[str, str]:
    """Return the handshake headers to forward with a client's backend calls.

    Non-ASCII values are dropped, because servers disagree on how to decode them. Nothing is forwarded for a disallowed
    origin, even if the application forgot to reject the handshake.
    """
    handshake = [(name.lower(), value) for name, value in handshake]
    origin_values = [value for name, value in handshake if name == "origin"]
    origin = ", ".join(origin_values) if origin_values else None
    host = ", ".join(value for name, value in handshake if name == "host")
    if not origin_allowed(origin, host, origins):
        return {}
    wanted = {name.lower(): name for name in backend.headers}
    all_cookies = wanted.pop("cookie", None) is not None
    found: dict[str, list[str]] = {}
    cookies: list[str] = []
    for name, value in handshake:
        if name == "cookie":
            pairs = [pair.strip() for pair in value.split(";") if _VALUE.fullmatch(pair)]
            cookies += [pair for pair in pairs if pair and (all_cookies or pair.partition("=")[0] in backend.cookies)]
        elif name in wanted and _VALUE.fullmatch(value):
            found.setdefault(wanted[name], []).append(value)
    chosen = {name: ", ".join(values) for name, values in found.items()}
    if cookies:
        chosen["Cookie"] = "; ".join(cookies)
    return chosen
