"""Support old-format tokens, which name a single ``room`` and no stream."""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Mapping
from typing import Any

import jwt

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.pyjwt_versions import signing_key, verifying_key
from zzol_relay.compat.deprecation import deprecated
from zzol_relay.compat.hub.room_types import RoomNames
from zzol_relay.hub.auth.tokens import ClientAuthenticator, Grant, Tokens, _Claims


class _Room(tuple[str]):
    """The ``Grant.allow`` of an old token. Until a hub adds its stream, it is ``(":ABCD",)`` and allows nothing."""

    room: str

    @classmethod
    def of(cls, room: str, channel: str = "") -> _Room:
        allow = cls((channel or f":{room}",))
        allow.room = room
        return allow


def room_of(grant: Grant) -> str | None:
    """Return the room of an old-format token, or None for any other token."""
    return getattr(grant.allow, "room", None)


def with_room(tokens: Tokens, token: str, claims: _Claims, grant: Grant) -> Grant:
    """Return the grant for a verified token that has a ``room`` claim.

    Other services may use a claim of the same name, so it is only honored if an early hub would have accepted the
    token, and the token has none of the current permission claims.
    """
    if not isinstance(claims.room, str) or claims.sub is None or claims.exp is None:
        return grant
    if any(each is not None for each in (claims.allow, claims.channel, claims.channels, claims.subs)):
        return grant
    if claims.aud and tokens._audience is None:
        return grant
    forms = tokens._keys.get(str(jwt.get_unverified_header(token).get("kid")))
    if not forms or not isinstance(forms[0].key, bytes):
        return grant
    try:
        key = verifying_key(token, forms[0].key, ["HS256"])
        jwt.api_jws.decode(token, key, ["HS256"])
    except jwt.PyJWTError:
        return grant
    deprecated("A token with the claim room", 'Name the channel in the claim allow: ["STREAM:ROOM"].')
    return dataclasses.replace(grant, allow=_Room.of(claims.room), expires=min(grant.expires, claims.exp))


def in_stream(grant: Grant, authenticator: ClientAuthenticator) -> Grant:
    """Bind an old token's room to one stream, so that it doesn't grant the same key in all of a hub's streams."""
    streams = set(authenticator.streams)
    stream = streams.pop() if len(streams) == 1 else authenticator.default_stream
    if not stream or (room := room_of(grant)) is None:
        return grant
    return dataclasses.replace(grant, allow=_Room.of(room, RoomNames(stream).channel(room)))


def tokens(
    today: Callable[..., None],
    self: Tokens,
    keys: Mapping[str, str | bytes],
    *,
    leeway: float = 5.0,
    clock: Callable[[], float] = time.time,
) -> None:
    deprecated("Tokens(clock=)", "Leave it out. To test an expired token, issue one with a negative lifetime.")
    today(self, keys, leeway=leeway)
    vars(self)["_now"] = clock


def issue(today: object, self: Tokens, subject: str, room: str, *, lifetime: float = 3600.0) -> str:
    """Issue an old-format token, which hubs running an early release also accept."""
    deprecated("Tokens.issue(subject, room)", 'Use issue(user, allow=["STREAM:ROOM"]).')
    if not isinstance(room, str):
        raise TypeError("name what the user may subscribe to with a keyword: issue(user, allow=[...])")
    for name, forms in self._keys.items():
        if isinstance(forms[0].key, bytes):
            claims = {"sub": subject, "room": room, "exp": self._now() + lifetime}
            # Never add aud: a hub without an audience doesn't honor the room of a token that has one.
            if self._issuer:
                claims["iss"] = self._issuer
            return jwt.encode(claims, signing_key(forms[0].key), "HS256", headers={"kid": name})
    raise ConfigurationError("public keys cannot sign tokens: add a secret, or sign them in your login service")


def grant(today: Callable[..., None], self: Grant, subject: str, room: str, expires: float = math.inf) -> None:
    deprecated("Grant(subject, room, expires)", 'Use Grant(user, allow=("STREAM:ROOM",), expires=...).')
    today(self, subject, allow=_Room.of(room), expires=expires)


class OldGrant:
    @property
    def subject(self: Any) -> Any:
        return self.user

    @property
    def room(self: Any) -> str | None:
        return room_of(self)
