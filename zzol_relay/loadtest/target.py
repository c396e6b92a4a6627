"""Derive the target's address, stream and signing key from its TOML file and settings."""

from __future__ import annotations

import socket

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.listening import ALL_ADDRESSES
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.plan import SOCKET_PATH
from zzol_relay.server.config import Config

_LOOPBACK_OF_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104
_OWN_STREAM = '[streams.loadtest] with publish = "user"'


def address_of(config: Config) -> str:
    """Return the WebSocket URL of a server that uses this configuration."""
    if not config.port:
        raise PlanError("the --config file has port = 0, so give the server's address with --target")
    host = _host_to_connect_to(config.host)
    return f"ws://{f'[{host}]' if ':' in host else host}:{config.port}{SOCKET_PATH}"


def _host_to_connect_to(host: str) -> str:
    """Map any spelling of a wildcard address, such as ``0`` or ``::0``, to loopback. Return other hosts unchanged."""
    if host in (ALL_ADDRESSES, ""):
        return "127.0.0.1"
    try:
        *_, address = socket.getaddrinfo(host, None, flags=socket.AI_NUMERICHOST)[0]
    except (OSError, UnicodeError):
        return host
    return _LOOPBACK_OF_WILDCARD.get(str(address[0]), host)


def stream_of(config: Config, wanted: str | None) -> str:
    """Return the ``wanted`` stream, or else pick one that won't put load on the user's consumers or backend."""
    if wanted is not None:
        if wanted not in config.streams:
            raise PlanError(f"--stream: the --config file has no stream {wanted!r}; it has {', '.join(config.streams)}")
        return wanted
    usable = [each for each in config.streams.values() if each.subscribe != "nobody"]
    quiet = [
        each for each in usable if not (each.groups or each.record_joins or "backend" in (each.subscribe, each.publish))
    ]
    if not usable:
        raise PlanError(f'every stream in the --config file has subscribe = "nobody"; add {_OWN_STREAM}')
    if not quiet:
        raise PlanError(
            "every stream in the --config file would pass the test's load on to your consumers, webhooks or backend."
            f" Add {_OWN_STREAM}, or choose a stream anyway: --stream {usable[0].name}"
        )
    return min(quiet, key=lambda each: (each.name != "loadtest", each.publish == "nobody", bool(each.durable))).name


def secret_of(settings: Settings) -> str:
    """Return a secret that can sign tokens, or an empty string if no key is configured."""
    keys = [key for key in (settings.token_key, settings.second_token_key) if key]
    secrets = [key for key in keys if "-----BEGIN" not in key]
    if not secrets and (keys or settings.token_jwks_url):
        raise PlanError(
            "the test can't sign the players' tokens with a public key or a JWKS URL. Generate a secret with"
            " 'openssl rand -hex 32', and set it as second_token_key for both your servers and the test."
        )
    return secrets[0] if secrets else ""


def claims_of(settings: Settings) -> dict[str, str]:
    return {name: value for name, value in (("aud", settings.token_audience), ("iss", settings.token_issuer)) if value}
