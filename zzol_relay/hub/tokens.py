"""Tokens say who a client is, and which channels it may enter. Your login service signs them.

A token is a JWT with the claims of Centrifugo: ``sub`` (the user), ``exp``, ``info``, and ``channel`` if it is for one
subscription. Our own claim ``allow`` lists the channels of a connection, so that a client needs only one token.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

import jwt
import msgspec

from zzol_relay.core.errors import ConfigurationError

__all__ = ["ClientAuthenticator", "Grant", "TokenError", "TokenExpiredError", "Tokens"]

_MAX_LENGTH = 16 * 1024
_MIN_SECRET = 32


class TokenError(Exception):
    """The token is missing or invalid."""


class TokenExpiredError(TokenError):
    """The token was valid, but has expired."""


@dataclasses.dataclass(frozen=True, slots=True)
class Grant:
    """What a valid token says. ``expires`` is Unix time. ``Tokens.issue`` explains the rest."""

    user: str
    channel: str | None = None
    allow: tuple[str, ...] = ()
    expires: float = math.inf
    info: Any = None

    def allows(self, channel: str) -> bool:
        """Whether ``allow`` has the channel or its stream."""
        return channel in self.allow or channel.partition(":")[0] in self.allow


class _Claims(msgspec.Struct):
    sub: str = ""
    channel: str | None = None
    allow: tuple[str, ...] = ()
    exp: float = math.inf
    expire_at: float | None = None
    info: Any = None


class Tokens:
    """Issues and checks tokens.

    ``keys`` maps names of your choice to secrets of at least 32 bytes (HMAC), or to public RSA or EC keys in PEM form.
    All keys are accepted, and the first secret signs. To rotate keys, put the new one first, and remove the old one
    when its tokens have expired.

    Give ``audience`` and ``issuer`` if your keys also sign tokens for other services. ``leeway`` (seconds) allows for
    clocks that differ. Raises ``ConfigurationError`` if a key cannot be used.
    """

    def __init__(
        self,
        keys: Mapping[str, str | bytes],
        *,
        audience: str | None = None,
        issuer: str | None = None,
        leeway: float = 5.0,
    ) -> None:
        if not keys:
            raise ConfigurationError("Tokens needs a key: Tokens({'2026-01': secret})")
        self._keys = {name: _load(name, key.encode() if isinstance(key, str) else key) for name, key in keys.items()}
        self._audience = audience
        self._issuer = issuer
        self._leeway = leeway

    def issue(
        self,
        user: str,
        *,
        allow: Collection[str] = (),
        channel: str | None = None,
        lifetime: float = 3600.0,
        info: Any = None,
    ) -> str:
        """A token with which ``user`` can connect for ``lifetime`` seconds.

        ``allow`` lists what the user may subscribe to: channels such as ``room:ABCD``, or whole streams such as
        ``chat``. With ``channel``, it is instead a token for one subscription. Presence shows ``info`` to others.
        """
        name = next((name for name, (key, _) in self._keys.items() if isinstance(key, bytes)), None)
        if name is None:
            raise ConfigurationError("public keys cannot sign tokens: add a secret, or sign them in your login service")
        if isinstance(allow, str):
            raise ConfigurationError(f"allow must be a list: allow=[{allow!r}]")
        claims = {
            "sub": user, "exp": math.ceil(time.time() + lifetime), "allow": list(allow) or None, "channel": channel,
            "info": info, "aud": self._audience, "iss": self._issuer,
        }  # fmt: skip
        given = {claim: value for claim, value in claims.items() if value is not None}
        return jwt.encode(given, self._keys[name][0], "HS256", headers={"kid": name})

    def check(self, token: str | None) -> Grant:
        """What ``token`` says. Raises ``TokenExpiredError``, or ``TokenError`` if anything else is wrong."""
        if not token or len(token) > _MAX_LENGTH:
            raise TokenError("a token is missing" if not token else "the token is too long")
        try:
            # By way of JSON, because a string that cannot be encoded would later stop the presence of everybody.
            claims = msgspec.json.decode(msgspec.json.encode(self._verify(token)), type=_Claims)
        except jwt.ExpiredSignatureError:
            raise TokenExpiredError("the token has expired") from None
        except (jwt.PyJWTError, msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError):
            # "from None", because the text of the error may contain the token.
            raise TokenError("the token is invalid") from None
        expires = claims.exp if claims.expire_at is None else claims.expire_at or math.inf
        return Grant(claims.sub, claims.channel, claims.allow, expires, claims.info)

    def _verify(self, token: str) -> dict[str, Any]:
        for key, algorithms in self._keys.values():
            with suppress(jwt.InvalidSignatureError, jwt.InvalidAlgorithmError, jwt.InvalidKeyError):
                return jwt.decode(
                    token, key, algorithms, options={"verify_iat": False},
                    audience=self._audience, issuer=self._issuer, leeway=self._leeway,
                )  # fmt: skip
        raise TokenError("the token is signed with an unknown key")

    def __repr__(self) -> str:
        return f"Tokens(keys={list(self._keys)})"


def _load(name: str, key: bytes) -> tuple[Any, list[str]]:
    """The key and its algorithms. A token must not be able to make a public key serve as a secret."""
    if b"-----BEGIN" not in key:
        if len(key) < _MIN_SECRET:
            raise ConfigurationError(
                f"token key {name!r} has {len(key)} bytes, but needs 32: 'openssl rand -hex 32' makes one"
            )
        return key, [f"HS{bits}" for bits in (256, 384, 512) if bits <= 8 * len(key)]
    try:
        from cryptography.hazmat.primitives.asymmetric import ec, rsa
        from cryptography.hazmat.primitives.serialization import load_pem_public_key
    except ImportError:
        raise ConfigurationError(f"token key {name!r} is a public key: pip install cryptography") from None
    with suppress(ValueError):
        public = load_pem_public_key(key)
        if isinstance(public, rsa.RSAPublicKey):
            return public, ["RS256", "RS384", "RS512"]
        if isinstance(public, ec.EllipticCurvePublicKey):
            return public, ["ES256", "ES384", "ES512"]
    raise ConfigurationError(f"token key {name!r}: give a public RSA or EC key that begins with BEGIN PUBLIC KEY")


@dataclasses.dataclass(frozen=True, slots=True)
class ClientAuthenticator:
    """Checks that a token fits what it is used for. Without ``tokens``, everybody may enter all ``streams``."""

    tokens: Tokens | None
    anonymous: bool
    streams: tuple[str, ...]

    def connection(self, token: str | None, *, user: str | None = None) -> Grant:
        """``user`` is that of a connection which refreshes its token. Raises ``TokenError``."""
        if self.tokens is None:
            return Grant("", allow=self.streams)
        grant = Grant("") if self.anonymous and not token else self.tokens.check(token)
        if grant.channel is not None:
            raise TokenError("the token is for a subscription, not for a connection")
        if user not in (None, grant.user):
            raise TokenError("the token is for another user")
        return grant

    def subscription(self, token: str | None, channel: str, user: str) -> Grant | None:
        """Raises ``TokenError``."""
        if self.tokens is None:
            return None
        grant = self.tokens.check(token)
        if grant.channel != channel:
            raise TokenError("the token is not for this channel")
        if user not in ("", grant.user):
            raise TokenError("the token is for another user")
        return grant
