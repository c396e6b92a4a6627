"""Handlers for client commands. Each handler is named after its protocol command.

To *forward* a publication is to write it straight to Redis, without a callback.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

import zzol_relay.hub.private_data.per_user as per_user
from zzol_relay.base.background.user_code import clear_stray_cancellations
from zzol_relay.base.errors import BrokerError
from zzol_relay.hub.auth.tokens import ClientAuthenticator, Grant, MissingKeyError, TokenError
from zzol_relay.hub.backend.calls import BackendCalls
from zzol_relay.hub.callbacks import Callbacks, result_of
from zzol_relay.hub.clients.client import Client, Member
from zzol_relay.hub.clients.membership import Membership
from zzol_relay.hub.commands.client_data import data_of, model_of, normalized_by_model
from zzol_relay.hub.commands.forwarding import Forwarded, Forwarder, OnEnd
from zzol_relay.hub.commands.refusal_warnings import DroppedSends, RefusalWarnings
from zzol_relay.hub.commands.refusals import check_not_expired
from zzol_relay.hub.control.server_subscriptions import ConnectContinuation, ServerSubscriptions
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.presence.presence import Presence
from zzol_relay.hub.presence.roster import Roster
from zzol_relay.hub.rooms.publication import publication_of
from zzol_relay.hub.rooms.rooms import Rooms
from zzol_relay.hub.rules import satisfies_rule
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, RefusedError, UnsubscribeCode
from zzol_relay.hub.wire.protocol import Reply, Request

SendReply = Callable[[Reply | msgspec.Raw], None]
"""Sends the result of a command."""

_MAX_TTL_SECONDS = 24 * 24 * 3600
"""The longest delay that JavaScript timers support, rounded down to whole days."""


class Commands:
    """The command handlers.

    A handler may raise ``RefusedError``, ``TokenError``, ``BrokerError`` or any exception from a callback.
    """

    def __init__(
        self,
        authenticator: ClientAuthenticator,
        rooms: Rooms,
        membership: Membership,
        presence: Presence,
        callbacks: Callbacks,
        limits: Limits,
        forwarder: Forwarder | None,
        server_subscriptions: ServerSubscriptions,
        backend: BackendCalls,
        warnings: RefusalWarnings,
    ) -> None:
        self.forwards: Callable[[str], bool] = self._forwards
        """Returns whether a channel's publications are handled by ``forward`` instead of ``publish``."""
        if "publish" not in backend:
            # Fast path for every publication: without a backend, the answer is the same for all channels.
            self.forwards = lambda name: forwarder is not None
        self.dropped_sends = DroppedSends()
        self.warnings = warnings
        self.asking_commands = membership.asking_commands
        self._backend = backend
        self._forwarder = forwarder
        self._server_subscriptions = server_subscriptions
        self._authenticator = authenticator
        self._rooms = rooms
        self._log_reader = rooms.durable.reader
        self._rules = rooms.rules
        self._membership = membership
        self._presence = presence
        self._callbacks = callbacks
        self._inputs = callbacks.inputs
        self._limits = limits

    def connect(self, client: Client, request: Request, send_reply: SendReply) -> ConnectContinuation | None:
        if client.identify is None and (request.token or "connect" not in self._backend):
            with suppress(MissingKeyError):
                return self._admit(client, self._authenticator.connection(request.token), request, send_reply)
        return functools.partial(self._connect_later, client, request, send_reply)

    async def _connect_later(self, client: Client, request: Request, send_reply: SendReply) -> None:
        """The slow path of ``connect``, which waits for the JWKS URL, the backend, or ``identify``."""

        data: dict[str, msgspec.Raw] = {}

        def reply_without_expiry(result: Any) -> None:
            # Leave out the expiry, or the client would try to refresh a token that it does not have.
            send_reply({name: value for name, value in result.items() if name not in ("expires", "ttl")} | data)

        async with asyncio.timeout(max(self._limits.command_timeout, self._limits.handshake_timeout)):
            if client.identify is not None:
                grant = await client.identify(client)
                check_not_expired(grant.expires)
                if not grant.user and not self._authenticator.anonymous:
                    self.warnings.guest()
                    raise TokenError("log in first")
            elif request.token:
                grant = await self._authenticator.with_new_keys(lambda: self._authenticator.connection(request.token))
            else:
                grant, data = await self._backend.connect(client, request)
        clear_stray_cancellations()
        if client.closed:
            return
        is_known_by_token = request.token and client.identify is None
        reply = send_reply if is_known_by_token else reply_without_expiry
        finish_connect = self._admit(client, grant, request, reply)
        if finish_connect is not None:
            await finish_connect()

    def _admit(
        self, client: Client, grant: Grant, request: Request, send_reply: SendReply
    ) -> ConnectContinuation | None:
        result = {
            "client": client.id,
            "version": "zzol-relay",
            "ping": math.ceil(self._limits.ping_interval),
            "pong": True,
        }
        return self._server_subscriptions.connect(
            client, grant, request, lambda subs: send_reply(result | _expiry(client.grant) | subs)
        )

    async def refresh(self, client: Client, request: Request, send_reply: SendReply) -> None:
        if client.identify is not None:
            raise RefusedError("this connection needs no token", ErrorCode.NOT_AVAILABLE)
        check = functools.partial(self._authenticator.connection, request.token, user=client.user)
        grant = await self._authenticator.with_new_keys(check)
        old_info = client.info
        client.grant = grant
        send_reply({"client": client.id, "version": "zzol-relay", **_expiry(client.grant)})
        for member in tuple(client.members.values()):
            if member.revoked:
                member.unsubscribe("the new token does not allow the channel", code=UnsubscribeCode.SUBSCRIBE_AGAIN)
            elif client.info != old_info:
                self._presence.changed(member)

    async def subscribe(self, client: Client, request: Request, send_reply: SendReply) -> None:
        name = request.channel
        channel = self._rules.channel(request.channel)
        self._rooms.shard_of(channel)
        if channel in client.members:
            raise RefusedError("already subscribed", ErrorCode.ALREADY_SUBSCRIBED)
        if request.tf is not None or request.type:
            raise RefusedError("filters, maps and shared polls are not supported", ErrorCode.NOT_AVAILABLE)
        grant = await self._subscription_grant(client, request, name, client.user) if request.token else None
        rules = self._rules.of(channel)
        data = data_of(request, self._limits.max_data, rules.binary)
        member = Member(
            client=client,
            channel=channel,
            grant=grant,
            data=data,
            wants_join_leave=request.join_leave,
            on_end=self._membership.leave,
            rules=rules,
            channel_name=name,
        )
        member.start_offset = self._server_subscriptions.start_offset_of(member)
        await self._membership.enter(member, request, lambda result: send_reply(result | _expiry(grant)))

    async def sub_refresh(self, client: Client, request: Request, send_reply: SendReply) -> None:
        member = self._member(client, request, "sub_refresh")
        grant = await self._subscription_grant(client, request, member.channel_name, member.user)
        if not member.subscribed:
            raise RefusedError("permission denied: subscribe to the channel first")
        member.take_grant(grant)
        self._membership.refreshed(member)
        send_reply(_expiry(grant))

    async def unsubscribe(self, client: Client, request: Request, send_reply: SendReply) -> None:
        member = client.members.get(self._rules.channel(request.channel))
        if member is not None and member.channel_name == request.channel:
            member.end()
        send_reply({})

    async def publish(self, client: Client, request: Request, send_reply: SendReply) -> None:
        # Keep the original for permission checks, because the backend may add data that a client isn't allowed to send.
        original = request
        if self._backend_decides(request.channel):
            member = self._publisher(client, request)
            if self._forwarder is not None:
                self._rooms.check_accepts_direct(member.channel)
            if (read := self._input_reader(member)) is not None:
                # Validate the input before sending it to the backend.
                model_of(request, self._limits.max_data, read)
            request, tags = await self._backend.publish(member, request)
            # Look up the member again below, because it may have been removed during the backend call.
            if self._forwarder is not None:
                member = self._publisher(client, original)
                request = self._to_forward(member, request, from_backend=request is not original)
                await self._forwarder.forward_and_wait(member, request, tags)
                send_reply({})
                return
        if not callable(self._callbacks.publish):
            raise RefusedError("permission denied: clients may not publish here")
        member = self._publisher(client, original)
        read = self._input_reader(member, from_backend=request is not original)
        if read is None:
            data = data_of(request, self._limits.max_data, member.rules.binary)
        else:
            data = model_of(request, self._limits.max_data, read)
        await result_of(self._callbacks.publish, member, data)
        send_reply({})

    def forward(self, client: Client, request: Request, id_: int, on_end: OnEnd) -> Forwarded:
        assert self._forwarder is not None
        member = self._publisher(client, request)
        # This is a hot path, so skip the calls if there are no durable streams, or no input models.
        if self._log_reader.epochs and not member.rules.ephemeral:
            self._rooms.check_accepts_direct(member.channel)
        if self._inputs:
            request = self._to_forward(member, request)
        return self._forwarder.forward(member, request, id_, on_end)

    async def rpc(self, client: Client, request: Request, send_reply: SendReply) -> None:
        if "rpc" in self._backend:
            reply = await self._backend.rpc(client, request)
        elif self._callbacks.rpc is None:
            raise RefusedError("this server has no methods to call", ErrorCode.NOT_AVAILABLE)
        else:
            data = data_of(request, self._limits.max_data, self._rules.binary)
            result = await result_of(self._callbacks.rpc, client, request.method, data)
            reply = {"data": publication_of(result, self._rules.binary).data_for(client.codec.binary)}
        if reply and (fields := self._rules.private_fields()):
            reply = {"data": msgspec.Raw(per_user.view_of_reply(bytes(reply["data"]), fields, _only_user(client)))}
        send_reply(reply)

    def send(self, client: Client, request: Request) -> None:
        if self._callbacks.send is None:
            client.close(CloseCode.BAD_REQUEST, "bad request: this server takes no send; use rpc")
        else:
            self._callbacks.send(client, data_of(request, self._limits.max_data, self._rules.binary))

    async def presence(self, client: Client, request: Request, send_reply: SendReply) -> None:
        roster = await self._roster(client, request)
        await client.wait_for_turn(request.channel, len(roster.result(client.codec)))
        await self._check_still_allowed(client, request, "presence")
        send_reply(roster.result(client.codec))

    async def presence_stats(self, client: Client, request: Request, send_reply: SendReply) -> None:
        roster = await self._roster(client, request)
        await self._rooms.scheduler.take(request.channel)
        await self._check_still_allowed(client, request, "presence")
        send_reply(roster.stats())

    async def history(self, client: Client, request: Request, send_reply: SendReply) -> None:
        since = None if request.since is None else (request.since.offset, request.since.epoch)
        member = self._member(client, request, "history")
        if member.rules.history is None:
            self.warnings.history(member.channel.partition(":")[0])
            raise RefusedError("history is not turned on: the stream needs the history rule", ErrorCode.NOT_AVAILABLE)
        if member.rules.history == 0:
            raise RefusedError("this stream has no history", ErrorCode.NOT_AVAILABLE)
        async with self._rooms.visit(member.channel) as room:
            if (member.has_published or client.has_published) and room.keeps_direct_events:
                # Catch up first: the client expects to see its own publication, which the hub may not have read yet.
                member.has_published = False
                client.has_published = False
                with suppress(BrokerError):
                    await room.reach_end()
            start_offset = max(member.start_offset, self._server_subscriptions.start_offset_of(member))
            read = functools.partial(
                room.history, protobuf=client.codec.binary, user=member.user, start_offset=start_offset
            )
            reply = await read(request.limit, since, request.reverse, client.wait_for_turn)
            await self._check_still_allowed(client, request, "history")
            send_reply(reply)

    async def _check_still_allowed(self, client: Client, request: Request, command: str) -> None:
        """Raise ``RefusedError`` if the user was unsubscribed or blocked while the command ran, or during a stall."""
        await self._rooms.scheduler.stall.wait()
        self._membership.check_not_barred(self._member(client, request, command))

    async def _roster(self, client: Client, request: Request) -> Roster:
        if not self._rules.of(self._rules.channel(request.channel)).presence:
            raise RefusedError("presence is not turned on", ErrorCode.NOT_AVAILABLE)
        return await self._presence.of(self._member(client, request, "presence").channel)

    async def _subscription_grant(self, client: Client, request: Request, name: str, user: str) -> Grant | None:
        return await self._authenticator.with_new_keys(
            lambda: self._authenticator.subscription(request.token, name, user, client.id)
        )

    def _input_reader(self, member: Member, *, from_backend: bool = False) -> Callable[[bytes], Any] | None:
        read = self._inputs.get(member.channel.partition(":")[0])
        field = member.rules.per_user
        if read is None or field is None or from_backend:
            return read
        return functools.partial(per_user.read_input, read, field)

    def _to_forward(self, member: Member, request: Request, *, from_backend: bool = False) -> Request:
        read = self._input_reader(member, from_backend=from_backend)
        if read is None:
            return request
        request = normalized_by_model(request, self._limits.max_data, read)
        field = member.rules.per_user
        if field is None or from_backend:
            return request
        # Strip the per_user field. If the model has a default for it, that would overwrite every client's private data.
        public = per_user.split(bytes(request.data), field).public
        return msgspec.structs.replace(request, data=msgspec.Raw(public))

    def _forwards(self, name: str) -> bool:
        return self._forwarder is not None and not self._backend_decides(name)

    def _backend_decides(self, name: str) -> bool:
        return "publish" in self._backend and self._rules.of(self._rules.channel(name)).publish == "backend"

    def _publisher(self, client: Client, request: Request) -> Member:
        member = client.members.get(request.channel) or self._member(client, request, "publish")
        publish_rule = member.rules.publish
        if (
            publish_rule is not None
            and not satisfies_rule(publish_rule, member.user, member.granted)
            and publish_rule != "backend"
        ):
            raise RefusedError("permission denied")
        if member.rules.per_user is not None:
            per_user.check_input(request.data, member.rules.per_user)
        member.has_published = True
        client.has_published = True
        return member

    def _member(self, client: Client, request: Request, command: str) -> Member:
        """Return the client's ``Member`` for the channel, or a temporary one if the command needs no subscription."""
        channel = self._rules.channel(request.channel)
        member = client.members.get(channel)
        if member is not None:
            return member
        rules = self._rules.of(channel)
        if command not in rules.without_subscription:
            raise RefusedError("permission denied: subscribe to the channel first")
        self._rooms.shard_of(channel)
        member = Member(
            client=client,
            channel=channel,
            grant=None,
            data=None,
            wants_join_leave=False,
            on_end=lambda member: None,
            rules=rules,
            channel_name=request.channel,
        )
        if not satisfies_rule(rules.subscribe or "token", member.user, member.granted):
            raise RefusedError("permission denied")
        self._membership.check_not_barred(member)
        return member


def _only_user(client: Client) -> str:
    """Return the connection's user, or else the one that its subscription tokens name. Return '' if they differ."""
    if client.user:
        return client.user
    users = {member.user for member in client.members.values() if member.user}
    return users.pop() if len(users) == 1 else ""


def _expiry(grant: Grant | None) -> Reply:
    """Return the reply fields that tell the client when to refresh its token."""
    if grant is None or grant.expires == math.inf:
        return {}
    return {"expires": True, "ttl": min(_MAX_TTL_SECONDS, max(1, int(grant.expires - time.time())))}
