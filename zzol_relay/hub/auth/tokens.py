"""Issue and verify the tokens that identify a client and list the channels it may join.

A token is a JWT, signed by the application's login service, that uses Centrifugo's claims: ``sub`` (the user), ``exp``,
``info`` and, in a subscription token, ``channel``. The ``channels`` and ``subs`` claims request server-side
subscriptions. Our own ``allow`` claim lists the channels that the client may subscribe to, so that it needs only one
token.
"""

from __future__ import annotations

import base64
import dataclasses
import json
import math
import re
import time
import uuid
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple, TypeVar

import jwt
import msgspec

from zzol_relay.base.config.parsing.key_forms import checked_key
from zzol_relay.base.config.parsing.times import Duration, MomentField, time_field, to_seconds, to_timestamp
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.pydantic_models import encode_model
from zzol_relay.base.pyjwt_versions import signing_key, verifying_key
from zzol_relay.hub.auth.jwks import KeySet
from zzol_relay.hub.auth.public_keys import ALGORITHMS
from zzol_relay.hub.wire.codes import try_again

T = TypeVar("T")

LEEWAY = 5.0
"""Tolerated clock skew between servers, in seconds."""
_MAX_LENGTH = 64 * 1024
"""Large enough for a token that allows 128 channels with names of the maximum length."""
_MIN_SECRET_BYTES = 32
_MAX_EXPIRY = 1e12
"""As seconds, this is the year 33658. As milliseconds, it is 2001."""
_UNREADABLE = (jwt.PyJWTError, msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError)
_HMAC_BLOCK = 64
_SET_THE_AUDIENCE = "set token_audience, or audience in Python"
_CLAIM_TYPES = {
    **dict.fromkeys(("sub", "channel", "b64info"), "a string"),
    **dict.fromkeys(("exp", "nbf", "expire_at"), "a number, in seconds since 1970"),
    "allow": "a list of strings",
}


class TokenError(Exception):
    """The token is missing or invalid."""


class TokenExpiredError(TokenError):
    """The token was valid, but has expired."""


class ClaimError(TokenError):
    """A correctly signed, unexpired token has an unacceptable claim, so its issuer or this server is misconfigured.

    The message is shown to operators, and must contain nothing from the token.
    """

    def __init__(self, claim: str, message: str) -> None:
        super().__init__(message)
        self.claim = claim


class _UnknownKeyError(TokenError):
    """The token wasn't signed with any known key."""

    def __init__(self) -> None:
        super().__init__("the token is signed with an unknown key")


class MissingKeyError(_UnknownKeyError):
    """The token's key may have been added to the JWKS since the last fetch, possibly under an existing key ID."""


class _NotValidYetError(TokenError):
    """The token's ``nbf`` claim is in the future."""


@dataclasses.dataclass(frozen=True, slots=True)
class Grant:
    """The claims of a valid token.

    Args:
        user: The user's ID.
        channel: The channel that a subscription token is for. None for a connection token.
        allow: The channels and whole streams that the user may subscribe to. A string is split on spaces and commas.
        expires: When the grant expires, as a Unix time or a timezone-aware time.
        info: Information about the user that other clients can see through presence.
        channels: The channels to which the server subscribes the connection.
        subs: Like ``channels``, but maps each channel to the subscription's ``info``, ``data`` and ``start_offset``.
        client: If set, the subscription token is only valid on the connection with this ID.
    """

    user: str
    channel: str | None = None
    allow: tuple[str, ...] = ()
    expires: MomentField = time_field(default=math.inf)
    info: Any = None
    channels: tuple[str, ...] = dataclasses.field(default=(), compare=False)
    subs: Mapping[str, Mapping[str, Any]] = dataclasses.field(default_factory=dict, compare=False)
    client: str | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "user", _as_text(self.user) or "")
        expires: object = self.expires
        if isinstance(expires, datetime):
            object.__setattr__(self, "expires", to_timestamp("expires", expires))
        # In a bare string, allows() would match substrings: "room:A" contains "room", which opens the whole stream.
        allow: object = self.allow
        if isinstance(allow, str) and allow:
            # The whole string counts too, because a channel's key may contain spaces and commas.
            names = dict.fromkeys([*allow.replace(",", " ").split(), allow])
            object.__setattr__(self, "allow", tuple(names))
        channels: object = self.channels
        if isinstance(channels, str) and channels:
            object.__setattr__(self, "channels", (channels,))

    def allows(self, channel: str) -> bool:
        """Return whether ``allow`` contains the channel or its stream."""
        return channel in self.allow or channel.partition(":")[0] in self.allow


def _as_text(user: Any) -> Any:
    """Convert an integer or UUID user ID to a string, because blocks and other directives compare IDs as strings."""
    is_a_key = isinstance(user, int | uuid.UUID) and not isinstance(user, bool)
    return str(user) if is_a_key else user


class _Key(NamedTuple):
    key: Any
    algorithms: list[str]


class _Expiry(msgspec.Struct):
    """Reads ``exp`` even if the token's other claims are invalid."""

    exp: float | None = None


class _Claims(msgspec.Struct):
    """The decoded claims of a token. A null claim is treated as missing."""

    sub: str | None = None
    channel: str | None = None
    allow: tuple[str, ...] | None = None
    exp: float | None = None
    nbf: float | None = None
    expire_at: float | None = None
    aud: Any = None
    iss: Any = None
    info: Any = None
    b64info: str | None = None
    client: Any = None
    channels: Any = None
    subs: Any = None

    @property
    def expires(self) -> float:
        """When the connection or subscription expires, which may be later than the token's own ``exp``."""
        if self.expire_at is not None:
            return self.expire_at if self.expire_at > 0 else math.inf
        return math.inf if self.exp is None else self.exp

    def grant(self, subscriptions: bool) -> Grant:
        info = _decode_claim(self.info, self.b64info)
        channels, subs = named_subscriptions(self.channels, self.subs) if subscriptions else ((), {})
        return Grant(
            user=self.sub or "",
            channel=self.channel or None,
            allow=self.allow or (),
            expires=self.expires,
            info=info,
            channels=channels,
            subs=subs,
            client=self._only_client(),
        )

    def _only_client(self) -> str | None:
        # Ignore the client claim in connection tokens, where an identity provider may use it for something else.
        if not self.channel or self.client in (None, ""):
            return None
        if not isinstance(self.client, str):
            raise TokenError("the token is invalid: client must be a string")
        return self.client


def named_subscriptions(channels: object, subs: object) -> tuple[tuple[str, ...], dict[str, dict[str, Any]]]:
    """Parse JSON values into the ``channels`` and ``subs`` fields of a ``Grant``.

    Values of an unexpected type are ignored, because another service may use claims with the same names.
    """
    names = [each for each in channels if isinstance(each, str)] if isinstance(channels, list) else []
    with_options = {}
    if isinstance(subs, dict):
        for channel, options in subs.items():
            if isinstance(options, dict):
                info = _decode_claim(options.get("info"), options.get("b64info"))
                data = _decode_claim(options.get("data"), options.get("b64data"))
                with_options[channel] = {"info": info, "data": data}
                if options.get("start_offset") is not None:
                    # Keep even an invalid value, which fails the join. Ignoring it would reveal earlier events.
                    with_options[channel]["start_offset"] = options["start_offset"]
    return tuple(names), with_options


def _decode_claim(plain: Any, encoded: object) -> Any:
    """Return a claim's value, preferring its base64 variant if that decodes to valid JSON."""
    if encoded and isinstance(encoded, str):
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(base64.b64decode(encoded, validate=True))
    return plain


class _ClaimsEncoder(json.JSONEncoder):
    def default(self, o: object) -> object:
        return encode_model(o)


class Tokens:
    """Issues and verifies client tokens.

    ::

        tokens = Tokens({"2026-01": secret})
        token = tokens.issue("ann", allow=["room:ABCD"])

    Tokens signed with any of the keys are accepted, and new tokens are signed with the first secret. To rotate keys,
    put the new key first, and remove the old one once its tokens have expired. Set ``audience`` and ``issuer`` if your
    tokens have these claims.

    Args:
        keys: Maps names of your choice to HMAC secrets of at least 32 bytes, or to RSA or EC public keys in PEM format.
            A secret must have no quotes, spaces or line break around it.
        audience: The required value of the ``aud`` claim. By default, a token that has this claim is refused.
        issuer: The required value of the ``iss`` claim. Not checked by default.
        leeway: The tolerated clock skew, in seconds.
        jwks_url: The URL of an identity provider's public keys, which are accepted as well. A running hub fetches them
            and keeps them up to date. This requires ``audience``, or ``issuer`` if the tokens have no ``aud`` claim.
        subscriptions: Whether the server subscribes a connection to the channels in its ``channels`` and ``subs``
            claims. If false, these claims are ignored.

    Raises:
        ConfigurationError: A key is unusable, neither a key nor a ``jwks_url`` was given, or a ``jwks_url`` has
            neither an audience nor an issuer.
    """

    def __init__(
        self,
        keys: Mapping[str, str | bytes],
        *,
        audience: str | None = None,
        issuer: str | None = None,
        leeway: Duration = LEEWAY,
        jwks_url: str | None = None,
        subscriptions: bool = False,
    ) -> None:
        if not keys and not jwks_url:
            raise ConfigurationError("Tokens needs a key: Tokens({'2026-01': secret})")
        if jwks_url and not audience and not issuer:
            # Some providers, such as Firebase, sign the tokens of all their customers' projects with the same keys.
            raise ConfigurationError(
                f"the keys at a JWKS URL may also sign tokens for other services: {_SET_THE_AUDIENCE}."
                " If your provider's tokens have no aud claim, set token_issuer (issuer in Python) instead"
            )
        if not hasattr(keys, "items"):
            raise ConfigurationError(
                f"Tokens needs a dict of named keys, not {type(keys).__name__}: Tokens({{'2026-01': secret}})"
            )
        self._keys = {name: _load(name, key.encode() if isinstance(key, str) else key) for name, key in keys.items()}
        self._audience = audience or None
        self._issuer = issuer or None
        self._leeway = to_seconds("leeway", leeway)
        self._subscriptions = subscriptions
        self._key_set = KeySet(jwks_url) if jwks_url else None

    def issue(
        self,
        user: str | None,
        *,
        allow: Collection[str] = (),
        channel: str | None = None,
        lifetime: Duration = 3600.0,
        info: Any = None,
        channels: Collection[str] = (),
        anonymous: bool = False,
    ) -> str:
        """Issue a token that lets a user connect.

        Args:
            user: The user's ID.
            allow: What the user may subscribe to: channels such as ``room:ABCD``, or whole streams such as ``chat``.
            channel: Issue a subscription token for this channel instead of a connection token.
            lifetime: How long the token is valid, such as ``7200`` (seconds) or ``"2h"``.
            info: Information about the user that other clients can see through presence.
            channels: The channels to which the server subscribes the connection. This requires ``subscriptions=True``
                on the server's ``Tokens``.
            anonymous: Whether ``user`` may be None or empty. The hub admits such a guest, and can't block them.

        Returns:
            The signed JWT.

        Raises:
            ConfigurationError: The user is missing, a channel is a wildcard such as ``room:*``, ``allow`` or
                ``channels`` is a single string, or there is no secret to sign with.
        """
        name = next((name for name, loaded in self._keys.items() if isinstance(loaded.key, bytes)), None)
        if name is None:
            raise ConfigurationError("public keys cannot sign tokens: add a secret, or sign them in your login service")
        for what, value in (("allow", allow), ("channels", channels)):
            if isinstance(value, str):
                raise ConfigurationError(f"{what} must be a list: {what}=[{value!r}]")
        if user in (None, "") and not anonymous:
            raise ConfigurationError(
                f"a token needs a user, not {user!r}: check that the visitor is logged in, or pass anonymous=True to"
                " admit a guest"
            )
        allow = list(allow)
        channels = list(channels)
        for each in (*allow, *channels, channel):
            if str(each).rpartition(":")[2] == "*":
                raise ConfigurationError(
                    f"a token has no wildcards, so {each!r} would match no other channel: name each channel, or allow a"
                    ' whole stream by its name, as in allow=["room"]'
                )
        claims = {
            "sub": _as_text(user),
            "exp": math.ceil(self._now() + to_seconds("lifetime", lifetime, negative=True)),
            "allow": allow or None,
            "channel": channel,
            "info": info,
            "aud": self._audience,
            "iss": self._issuer,
            "channels": channels or None,
        }
        given = {claim: value for claim, value in claims.items() if value is not None}
        key = signing_key(self._keys[name].key)
        return jwt.encode(given, key, "HS256", headers={"kid": name}, json_encoder=_ClaimsEncoder)

    def check(self, token: str | None) -> Grant:
        """Verify a token.

        Args:
            token: The JWT sent by the client.

        Returns:
            The token's claims.

        Raises:
            TokenExpiredError: The token has expired.
            TokenError: The token is missing or invalid.
        """
        if not token:
            raise TokenError("a token is missing")
        if len(token) > _MAX_LENGTH:
            raise TokenError("the token is too long")
        claims = self._read(token)
        now = self._now()
        token_ends = math.inf if claims.exp is None else claims.exp
        has_expired = min(claims.expires, token_ends) <= now - self._leeway
        if error := self._claim_error(claims):
            # An expired token says nothing about how tokens are issued today, so operators aren't told of it.
            raise TokenError(str(error)) if has_expired else error
        if has_expired:
            raise TokenExpiredError("the token has expired")
        if claims.nbf is not None and claims.nbf > now + self._leeway:
            raise _NotValidYetError("the token is not valid yet (nbf)")
        return claims.grant(self._subscriptions)

    def _claim_error(self, claims: _Claims) -> ClaimError | None:
        if self._audience and not _matches(claims.aud, self._audience):
            return ClaimError("aud", "the token is not for this audience (aud)")
        if claims.aud and not self._audience:
            # RFC 7519, section 4.1.3.
            return ClaimError("aud", f"the token has an audience (aud), but the server has none; {_SET_THE_AUDIENCE}")
        if self._issuer and not _matches(claims.iss, self._issuer):
            return ClaimError("iss", "the token is not from the expected issuer (iss)")
        times = [each for each in (claims.exp, claims.expire_at) if each is not None]
        if not times:
            return ClaimError("exp", 'the token has no expiry: add exp, or "expire_at": 0 if it must be valid forever')
        if max(times) > _MAX_EXPIRY:
            return ClaimError("exp", "the token's expiry must be in seconds since 1970, not milliseconds")
        return None

    def _now(self) -> float:
        return time.time()

    def _read(self, token: str) -> _Claims:
        # Raise "from None", because the original error message may contain the token.
        try:
            return msgspec.json.decode(self._verify(token), type=_Claims)
        except _UNREADABLE as error:
            at = re.search(r" - at `\$\.(\w+)", str(error)) if isinstance(error, msgspec.ValidationError) else None
            if at is None or at[1] not in _CLAIM_TYPES:
                raise TokenError("the token is invalid") from None
            # The claims are decoded only after the signature has been verified.
            message = f"the token is invalid: {at[1]} must be {_CLAIM_TYPES[at[1]]}"
            if self._is_expired_unverified(token):
                raise TokenError(message) from None
            raise ClaimError(at[1], message) from None

    def _verify(self, token: str) -> bytes:
        """Verify the token's signature and return its raw claims."""
        for key, algorithms in self._keys.values():
            with suppress(jwt.InvalidSignatureError, jwt.InvalidAlgorithmError, jwt.InvalidKeyError):
                bound_key = verifying_key(token, key, algorithms)
                return bytes(jwt.api_jws.decode(token, bound_key, algorithms))
        if self._key_set is None:
            raise _UnknownKeyError
        return self._verify_with_published_keys(token, self._key_set)

    def _verify_with_published_keys(self, token: str, key_set: KeySet) -> bytes:
        header = jwt.get_unverified_header(token)
        if header.get("alg") not in ALGORITHMS:
            raise _UnknownKeyError
        kid = header.get("kid") or None
        candidates = [key for key in key_set.keys if kid is None or key.id in (kid, None)]
        for key in candidates:
            claims = key.signed_claims(token)
            if claims is not None:
                return claims
        is_published = kid is not None and any(key.id == kid for key in candidates)
        if not is_published and self._is_expired_unverified(token):
            raise TokenExpiredError("the token has expired")
        raise MissingKeyError

    def _is_expired_unverified(self, token: str) -> bool:
        """Return whether the unverified ``exp`` has passed. Only use this to choose the error for a rejected token."""
        try:
            claims = jwt.api_jws.decode(token, options={"verify_signature": False})
            expiry = msgspec.json.decode(claims, type=_Expiry).exp
        except _UNREADABLE:
            return False
        return expiry is not None and expiry <= self._now() - self._leeway

    def __repr__(self) -> str:
        return f"Tokens(keys={list(self._keys)})"


def _matches(claim: object, wanted: str | Collection[str]) -> bool:
    given = claim if isinstance(claim, list) else [claim]
    accepted = [wanted] if isinstance(wanted, str) else wanted
    return any(each in given for each in accepted)


def _load(name: str, key: bytes) -> _Key:
    """Load a key with its allowed algorithms, so that a token cannot make a public key serve as an HMAC secret."""
    key = checked_key(name, key)
    if b"-----BEGIN" not in key:
        if len(key) < _MIN_SECRET_BYTES:
            raise ConfigurationError(
                f"token key {name!r} has {len(key)} bytes, but needs 32: 'openssl rand -hex 32' makes one"
            )
        # Pad the key so that PyJWT doesn't warn that it's too short for HS512. Signatures are unaffected, because HMAC
        # pads keys with zeros anyway.
        return _Key(key.ljust(_HMAC_BLOCK, b"\0"), ["HS256", "HS384", "HS512"])
    try:
        from cryptography.hazmat.primitives.asymmetric import ec, rsa
        from cryptography.hazmat.primitives.serialization import load_pem_public_key
    except ImportError:
        raise ConfigurationError(f"token key {name!r} is a public key: pip install cryptography") from None
    with suppress(ValueError):
        public = load_pem_public_key(key)
        if isinstance(public, rsa.RSAPublicKey):
            return _Key(public, ["RS256", "RS384", "RS512"])
        if isinstance(public, ec.EllipticCurvePublicKey):
            return _Key(public, ["ES256", "ES384", "ES512"])
    raise ConfigurationError(f"token key {name!r}: give a public RSA or EC key that begins with BEGIN PUBLIC KEY")


@dataclasses.dataclass(frozen=True, slots=True)
class ClientAuthenticator:
    """Checks that a token is valid for the connection or subscription it is used for.

    Without ``tokens`` or ``asks_backend``, anyone may subscribe to any of the ``streams``. A token that isn't valid yet
    causes a temporary ``RefusedError``.
    """

    tokens: Tokens | None
    anonymous: bool
    streams: tuple[str, ...]
    asks_backend: bool = False
    """Whether the backend authenticates clients that have no token. If so, this class never admits them."""

    def __post_init__(self) -> None:
        given: object = self.tokens
        if isinstance(given, str | bytes | Mapping):
            raise ConfigurationError("tokens takes no bare secret; pass tokens=Tokens({'2026-01': secret})")

    @property
    def key_set(self) -> KeySet | None:
        return None if self.tokens is None else self.tokens._key_set

    async def with_new_keys(self, check: Callable[[], T]) -> T:
        """Call ``check``. If it fails because of a missing key, refetch the JWKS and try once more.

        An unknown key is a permanent error only if the keys were fetched after the token arrived.
        """
        with suppress(MissingKeyError):
            return check()
        assert self.key_set is not None
        certain = await self.key_set.refetch()
        try:
            return check()
        except MissingKeyError:
            if certain:
                raise
            raise try_again("the token's key is not known yet; try again") from None

    def connection(self, token: str | None, *, user: str | None = None) -> Grant:
        """Verify a connection token, or raise ``TokenError``. On a token refresh, ``user`` is the current user."""
        if self.tokens is None and not self.asks_backend:
            return Grant("", allow=self.streams)
        enters_anonymously = self.anonymous and not token and not self.asks_backend
        grant = Grant("") if enters_anonymously else _check(self.tokens, token)
        if grant.channel is not None:
            raise TokenError("the token is for a subscription, not for a connection")
        if user not in (None, grant.user):
            raise TokenError("the token is for another user")
        return grant

    def subscription(self, token: str | None, channel: str, user: str, client_id: str) -> Grant | None:
        """Verify a subscription token, or raise ``TokenError``. Return None if authentication is disabled."""
        if self.tokens is None and not self.asks_backend:
            return None
        grant = _check(self.tokens, token)
        if grant.channel != channel:
            raise TokenError("the token is not for this channel")
        if user not in ("", grant.user):
            raise TokenError("the token is for another user")
        if grant.client not in (None, client_id):
            # After reconnecting, client libraries try their old token first. This error makes them fetch a new one.
            raise TokenExpiredError("the token is for another connection")
        return grant


def _check(tokens: Tokens | None, token: str | None) -> Grant:
    if tokens is None:
        raise TokenError("this server has no key for tokens; connect without one")
    try:
        return tokens.check(token)
    except _UnknownKeyError:
        # Old keys are removed once their tokens have expired. Report the expiry, so that a client returning after a
        # long sleep fetches a new token.
        if token and tokens._is_expired_unverified(token):
            raise TokenExpiredError("the token has expired") from None
        raise
    except _NotValidYetError as error:
        # Don't report "token expired": the client would fetch a new token, which wouldn't be valid yet either.
        raise try_again(str(error)) from None
