"""Make the four kinds of call to the *backend*, which is the application's HTTP server.

The calls follow Centrifugo's proxy protocol, and raise ``RefusedError`` if the backend refuses or fails.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Raw

import zzol_relay.hub.private_data.per_user as per_user
from zzol_relay.base.errors import ConfigurationError, InvalidEventError
from zzol_relay.base.events.direct_fields import Fields, tag_fields
from zzol_relay.base.telemetry import Observer
from zzol_relay.hub.auth.tokens import Grant, named_subscriptions
from zzol_relay.hub.backend.backend import CALLS, Backend
from zzol_relay.hub.backend.endpoint import BackendEndpoint, Empty
from zzol_relay.hub.backend.state import BackendState
from zzol_relay.hub.clients.client import Client, Member
from zzol_relay.hub.commands.client_data import data_of, stored_data_of
from zzol_relay.hub.commands.refusals import check_not_expired
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.private_data.per_user_validation import PerUserValidator
from zzol_relay.hub.rooms.publication import publication_of
from zzol_relay.hub.rooms.room import Room
from zzol_relay.hub.rules import Rulebook, Rules, other_private_fields
from zzol_relay.hub.wire.protocol import Request, as_json


class _Result(msgspec.Struct):
    """The result of a backend call. Null fields are treated as missing, and bytes are base64-encoded in the JSON."""

    data: Raw = Raw()
    b64data: bytes | None = None

    def content(self, binary: bool) -> bytes | None:
        """Return the result's data, or None. With ``binary``, ``b64data`` doesn't have to contain JSON."""
        if self.b64data:
            return self.b64data if binary else as_json(self.b64data)
        return None if bytes(self.data) in (b"", b"null") else as_json(bytes(self.data))

    def for_client(self, client: Client) -> dict[str, Raw]:
        content = self.content(binary=True)
        if self.b64data:
            return {"data": publication_of(content, binary=True).data_for(client.codec.binary)}
        return {} if content is None else {"data": Raw(content)}

    def for_member(self, member: Member) -> dict[str, Raw]:
        field = member.rules.per_user
        if field is None:
            return self.for_client(member.client)
        content = self.content(binary=False)
        if content is None:
            return {}
        return {"data": Raw(per_user.view(content, field, member.user, other_private_fields(member.rules)))}


class _Published(_Result):
    tags: dict[str, str] | Empty | None = None


class _Admission(_Result):
    info: Any = None
    b64info: bytes | None = None
    expire_at: float | None = None

    @property
    def shown_info(self) -> Any:
        return msgspec.json.decode(self.b64info) if self.b64info else self.info


class _Connected(_Admission):
    user: str | int | None = None
    meta: Raw = Raw()
    allow: tuple[str, ...] | None = None
    channels: list[str] | None = None
    subs: dict[str, dict[str, Any] | Empty] | Empty | None = None


class _Subscribed(_Admission):
    offset: Annotated[int, Meta(ge=0, lt=1 << 53)] | None = None
    epoch: str | None = None
    start_offset: Annotated[int, Meta(ge=0, lt=1 << 53)] | None = None


_RESULTS = {"connect": _Connected, "subscribe": _Subscribed, "publish": _Published, "rpc": _Result}


def check_backend(backend: Backend | None, rules: Mapping[str, Rules], limits: Limits) -> None:
    """Raise ``ConfigurationError`` unless the backend's URLs and timeout match the rules and limits."""
    for name in ("subscribe", "publish"):
        streams = [stream for stream, each in rules.items() if getattr(each, name) == "backend"]
        if streams and not getattr(backend, name, None):
            raise ConfigurationError(f'stream {streams[0]} has {name} = "backend", but backend has no URL for {name}')
        if not streams and getattr(backend, name, None):
            raise ConfigurationError(f'backend has a URL for {name}, but no stream has {name} = "backend"')
    if backend is not None and backend.timeout >= limits.command_timeout:
        raise ConfigurationError(
            f"the backend's timeout must be shorter than the command_timeout limit ({limits.command_timeout:g} s)"
        )


class BackendCalls:
    """Makes the calls to the backend. ``name in calls`` says whether a call is configured."""

    def __init__(
        self,
        backend: Backend | None,
        rules: Rulebook,
        limits: Limits,
        observe: Observer,
        per_user_validator: PerUserValidator,
    ) -> None:
        check_backend(backend, rules.by_stream, limits)
        self._endpoints: dict[str, BackendEndpoint[Any]] = {
            name: BackendEndpoint(name, backend, _RESULTS[name], limits, observe)
            for name in CALLS
            if backend is not None and getattr(backend, name)
        }
        self._rules = rules
        self._per_user_validator = per_user_validator
        self._limits = limits

    def __contains__(self, name: str) -> bool:
        return name in self._endpoints

    def start(self) -> None:
        for endpoint in self._endpoints.values():
            endpoint.open()

    async def stop(self) -> None:
        for endpoint in self._endpoints.values():
            await endpoint.close()

    async def connect(self, client: Client, request: Request) -> tuple[Grant, dict[str, Raw]]:
        """Authenticate a client. Return its grant and the extra fields for the connect reply."""

        def use(result: _Connected) -> tuple[Grant, dict[str, Raw]]:
            user = "" if result.user is None else str(result.user)
            subs = {channel: dict(options) for channel, options in dict(result.subs or ()).items()}
            channels, subs = named_subscriptions(result.channels, subs)
            grant = Grant(
                user=user,
                allow=result.allow or (),
                expires=self._expires(result),
                info=result.shown_info,
                channels=channels,
                subs=subs,
            )
            client.backend_meta = as_json(bytes(result.meta)) if result.meta else b""
            return grant, result.for_client(client)

        client.backend_meta = b""
        body = self._body(client, request, self._rules.binary)
        library = {"name": request.name, "version": request.version}
        body |= {key: each for key, each in library.items() if each and isinstance(each, str)}
        if request.subs:
            body["channels"] = list(map(self._rules.channel, request.subs))
        return await self._endpoints["connect"].call(client, body, use)

    async def subscribe(self, room: Room, member: Member, request: Request) -> BackendState | None:
        """Authorize a subscription and apply the grant to the member. Return the backend's room state, if any."""
        asked = room.moment()

        def use(result: _Subscribed) -> BackendState | None:
            member.server_grant = Grant(
                member.user, member.channel, expires=self._expires(result), info=result.shown_info
            )
            member.take_grant(member.grant)
            member.start_offset = result.start_offset or 0
            start = result.for_member(member)
            if start:
                self._per_user_validator.check_snapshot(member.channel, result.b64data or bytes(result.data))
            if not start and result.offset is None:
                return None
            return BackendState(start, result.offset, result.epoch or "", asked)

        return await self._endpoints["subscribe"].call(member.client, self._member_body(member, request), use)

    async def publish(self, member: Member, request: Request) -> tuple[Request, Fields]:
        """Authorize a publication. Return the request, whose data the backend may replace, and the tag fields."""

        def use(result: _Published) -> tuple[Request, Fields]:
            content = result.content(bool(member.rules.binary))
            try:
                tags = tag_fields(result.tags) if result.tags else ()
            except InvalidEventError as error:
                raise ValueError(str(error)) from None
            if content is None:
                return request, tags
            return msgspec.structs.replace(request, data=Raw(content)), tags

        return await self._endpoints["publish"].call(member.client, self._member_body(member, request), use)

    async def rpc(self, client: Client, request: Request) -> dict[str, Raw]:
        """Forward an RPC, and return the reply for the client."""
        body = self._body(client, request, self._rules.binary) | {"user": client.user, "method": request.method}
        nothing = {} if self._rules.binary and client.codec.binary else {"data": Raw(b"null")}
        return await self._endpoints["rpc"].call(client, body, lambda result: result.for_client(client) or nothing)

    def _member_body(self, member: Member, request: Request) -> dict[str, Any]:
        body = self._body(member.client, request, bool(member.rules.binary))
        # Send the full channel name: a client must not choose the name that the backend authorizes.
        return body | {"user": member.user, "channel": member.channel}

    def _body(self, client: Client, request: Request, binary: bool) -> dict[str, Any]:
        body: dict[str, Any] = {
            "client": client.id,
            "transport": client.transport,
            "protocol": "protobuf" if client.codec.binary else "json",
            "encoding": "binary" if binary else "json",
        }
        if request.data and binary:
            body["b64data"] = data_of(request, self._limits.max_data, binary)
        elif request.data:
            # The data is validated as JSON, so embedding it raw can't inject fields into the request.
            body["data"] = Raw(stored_data_of(request, self._limits.max_data, binary)[0])
        if client.backend_meta:
            body["meta"] = Raw(client.backend_meta)
        return body

    def _expires(self, result: _Admission) -> float:
        """Return when the grant expires, or raise ``RefusedError`` if it already has."""
        if not result.expire_at:
            return math.inf
        check_not_expired(result.expire_at)
        # Cancel out the grace period for refreshing, because a client can't refresh a grant from the backend.
        return result.expire_at - self._limits.refresh_grace
