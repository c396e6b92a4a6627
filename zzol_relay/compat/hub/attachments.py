"""Add ``attach`` clients to the hub's rooms, and monitor their connections."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec

import zzol_relay.hub.per_user as per_user
from zzol_relay.base.background.loops import LoopHealth, repeat
from zzol_relay.base.errors import BrokerError, ConfigurationError
from zzol_relay.base.events.entry_ids import entry_order
from zzol_relay.base.log import get_logger
from zzol_relay.base.matched_texts import STATE_IS_BEHIND
from zzol_relay.base.telemetry import (
    HubClosed,
    HubConnected,
    HubRefused,
    HubSubscribed,
    HubUnsubscribed,
    TelemetryEvent,
)
from zzol_relay.compat.hub import messages
from zzol_relay.compat.hub.client import AttachClient, AttachMember
from zzol_relay.compat.hub.codes import CLOSE_FORBIDDEN, CLOSE_RESTART, CLOSE_TRY_LATER, AttachRefusedError
from zzol_relay.compat.hub.connections import OldConnection
from zzol_relay.compat.hub.room_types import RoomNames
from zzol_relay.compat.hub.rooms import Rooms
from zzol_relay.compat.hub.values import timeouts_of
from zzol_relay.compat.telemetry import HubDetached, HubRefusedInStream
from zzol_relay.hub.auth.tokens import Grant
from zzol_relay.hub.callbacks import result_of
from zzol_relay.hub.client import Member
from zzol_relay.hub.hub import Hub
from zzol_relay.hub.rooms.snapshot import Snapshot
from zzol_relay.hub.rooms.stream_room import StreamRoom
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, RefusedError, name_of
from zzol_relay.hub.wire.connection import Frames
from zzol_relay.hub.wire.protocol import Reply, as_json

_log = get_logger("zzol_relay.hub")

SnapshotSource = Callable[[str], Snapshot | Awaitable[Snapshot | None] | None]

_MAX_ATTEMPTS = 3
_DURABLE = "durable"
"""The placeholder epoch for durable streams. Their positions aren't entry IDs, so a resume must never match."""


@dataclasses.dataclass(frozen=True, slots=True)
class Attached:
    """The result of entering a room.

    ``recovered`` is true if the client missed no events. ``how`` has the same meaning as in ``HubSubscribed``.
    """

    room: str
    epoch: str
    id: str
    recovered: bool
    how: str


class Attachments:
    """Manages a hub's ``attach`` clients. ``Attachments.of(hub)`` creates it when an old method is first used."""

    def __init__(self, hub: Hub) -> None:
        streams = hub.streams
        stream = streams[0] if len(streams) == 1 else hub._rules.default_stream
        if stream is None:
            raise ConfigurationError(
                "clients of the old attach protocol don't name a stream, so a hub with several streams needs a"
                " default_stream"
            )
        self.hub, self.stream = hub, stream
        self._private_field = hub._rules.by_stream[stream].per_user
        names = RoomNames(stream)
        self.channel, self._room_of = names.channel, names.room
        self.decoder: msgspec.json.Decoder[Any] = msgspec.json.Decoder()
        self.authenticator = hub._commands._authenticator
        self._membership = hub._commands._membership
        self.snapshot: Any = self._membership._callbacks.snapshot
        self._rooms = hub._rooms
        self._clients: dict[OldConnection, AttachClient] = {}
        self._watcher: asyncio.Task[None] | None = None
        self._quiet: dict[str, tuple[str, float]] = {}
        """Maps each channel to its newest entry ID and the time its clients last received a position."""
        renderer = self._rooms._renderer
        self._codec = messages.AttachCodec(self._room_of, rendered=renderer._render is not None)
        if renderer._render is not None:
            renderer._render = messages.with_any_text(renderer._render, has_types=names.type is not None)
        self._rooms._subscriptions[stream].add(lambda _, entries: names.report_missed(entries, self._has_clients))
        self._observe_today, hub._observe = hub._observe, self._observe

    @classmethod
    def of(cls, hub: Hub) -> Attachments:
        if not hasattr(hub, "_attachments"):
            setattr(hub, "_attachments", cls(hub))  # noqa: B010
        found: Attachments = getattr(hub, "_attachments")  # noqa: B009
        return found

    def _has_clients(self, channel: str) -> bool:
        return any(isinstance(member, AttachMember) for member in self._rooms.members(channel))

    def _observe(self, event: TelemetryEvent) -> None:
        self._observe_today(HubRefusedInStream(event.reason, self.stream) if type(event) is HubRefused else event)

    # Connections

    def connections(self) -> tuple[OldConnection, ...]:
        return tuple(own for own, client in self._clients.items() if client.members and client.closed_with is None)

    def size(self, room: str) -> int:
        return sum(member.client.closed_with is None for member in self._rooms.members(self.channel(room)))

    def send(self, connection: OldConnection, message: bytes) -> bool:
        client = connection if isinstance(connection, AttachClient) else self._clients.get(connection)
        text = self.view(messages.as_text(message), "" if client is None else client.user)
        if client is None:
            return Rooms(self.hub.limits.max_buffered).send(connection, Frames((text,), False))
        return client.send_now(text)

    def view(self, message: bytes, user: str) -> bytes:
        """Filter an application message down to what ``Rules.per_user`` allows this user to see."""
        return per_user.view_of_text(message, self._private_field, user)

    @contextmanager
    def client_of(self, connection: OldConnection) -> Iterator[AttachClient]:
        """Register the connection as a hub client until the block has ended and it has left all its rooms."""
        hub = self.hub
        if (client := self._clients.get(connection)) is None:
            id_, scheduler = hub._registry.new_client_id(), self._rooms.scheduler
            client = AttachClient(id_, connection, self._codec, hub.limits, scheduler, self._detach)
            hub._clients[client.id] = self._clients[connection] = client
            self._observe(HubConnected())
            self._keep_watching()
        client.users += 1
        try:
            yield client
        finally:
            client.users -= 1
            self._forget_if_unused(client)

    def admit(self, client: AttachClient, grant: Grant) -> None:
        """Register the client under its user, so that directives (control commands) for the user reach it."""
        client.grant = grant
        self.hub._server_subscriptions.by_user.setdefault(client.user, {})[client] = None

    def detach(self, connection: OldConnection, reason: str) -> None:
        if client := connection if isinstance(connection, AttachClient) else self._clients.get(connection):
            client.flush()
            client.why = client.why or reason
            self._detach(client)
            client.why = ""

    def _detach(self, client: AttachClient) -> None:
        for member in tuple(client.members.values()):
            member.end()
        self._forget_if_unused(client)

    def _forget_if_unused(self, client: AttachClient) -> None:
        if not client.users and not client.members and self._clients.get(client.own) is client:
            del self._clients[client.own], self.hub._clients[client.id]
            self.hub._server_subscriptions.forget(client)
            self._observe(HubClosed("left" if client.closed_with is None else name_of(CloseCode, client.closed_with)))

    # Entering a room

    async def attach(
        self, client: AttachClient, room: str, resume: str | None, snapshot: SnapshotSource | None
    ) -> Attached:
        """Add the client to a room. Raises ``AttachRefusedError``, and whatever the application's callbacks raise."""
        hub, channel = self.hub, self.channel(room)
        if (member := client.members.get(channel)) is not None:
            client.flush()
            member.end()
        attempts, is_behind = 0, False
        try:
            async with asyncio.timeout(hub.limits.command_timeout):
                while True:
                    attempts += 1
                    self._check_open(client)
                    try:
                        self._rooms.shard_of(channel)
                        return await self._enter(client, room, resume, snapshot, is_behind)
                    except RefusedError as error:
                        self._check_open(client)
                        if error.code != ErrorCode.INTERNAL or attempts == _MAX_ATTEMPTS:
                            later = error.temporary or error.code == ErrorCode.LIMIT_EXCEEDED
                            reason = str(error).encode()[:123].decode(errors="ignore")
                            raise AttachRefusedError(CLOSE_TRY_LATER if later else CLOSE_FORBIDDEN, reason) from None
                        is_behind = attempts == _MAX_ATTEMPTS - 1 and STATE_IS_BEHIND in str(error)
        except BrokerError as error:
            raise AttachRefusedError(CLOSE_TRY_LATER, "the stream cannot be read now") from error
        except TimeoutError as error:
            reason = f"the room could not be entered within {hub.limits.command_timeout:g} s"
            raise AttachRefusedError(CLOSE_TRY_LATER, reason) from error

    def _check_open(self, client: AttachClient) -> None:
        hub = self.hub
        if hub.draining or not hub._running:
            raise AttachRefusedError(CLOSE_RESTART, "the server restarts")
        if client.closed:
            raise AttachRefusedError(CLOSE_TRY_LATER, "the connection has closed meanwhile")
        if not client.members and len(self._clients) > hub.limits.connections <= len(self.connections()):
            raise AttachRefusedError(CLOSE_TRY_LATER, "the server is full")

    async def _enter(
        self, client: AttachClient, room: str, resume: str | None, source: SnapshotSource | None, is_behind: bool
    ) -> Attached:
        channel, request = self.channel(room), messages.recovery_from(resume)
        state: list[bytes] = []
        attached: Reply = {}

        async def snapshot(member: Member) -> Snapshot | None:
            if source is None or (given := await result_of(source, room)) is None:
                return None
            state[:] = [self.view(each, member.user) for each in _messages_of(given)]
            return dataclasses.replace(given, data=None, id=await self._reachable(channel, given.id, is_behind))

        def send_reply(result: Reply) -> None:
            self._check_open(client)
            is_durable = channel in self._rooms.durable.rooms
            epoch, id_ = _DURABLE if is_durable else result["epoch"], messages.id_at(result["offset"])
            attached.update(room=room, epoch=epoch, id=id_, recovered=result["recovered"])
            missed = [self._codec.publication(channel, each) for each in result.get("publications", ())]
            client.write(Frames((messages.encode({"op": "attached", **attached}), *state, *missed), False))

        def observe(event: TelemetryEvent) -> None:
            if isinstance(event, HubSubscribed):
                attached["how"] = "invalid" if resume is not None and not request.recover else event.how
                event = HubSubscribed(event.stream, attached["how"])
            elif isinstance(event, HubUnsubscribed):
                event = HubDetached(event.stream, client.why or ("left" if self.hub._running else "stopped"))
            self._observe(event)

        # Copy the hub's Membership, to substitute this call's snapshot callback and the old telemetry events.
        membership = copy.copy(self._membership)
        membership._callbacks = dataclasses.replace(membership._callbacks, snapshot=snapshot if source else None)
        membership._observe = observe
        member = AttachMember(client, channel, membership.leave, self.hub._rules.of(channel))
        await membership.enter(member, request, send_reply)
        state.clear()
        client.flush()
        return Attached(**attached)

    async def _reachable(self, channel: str, entry_id: str | None, is_behind: bool) -> str | None:
        """Return the entry ID from which to resume after a snapshot.

        A quiet room's snapshot may be older than the history that the hub reads. Current clients wait for a newer
        snapshot, but old programs never produce one. If ``is_behind`` is set, resume from the oldest available
        position, as those programs expect.
        """
        room = self._rooms.get(channel)
        if not is_behind or entry_id is None or not isinstance(room, StreamRoom):
            return entry_id
        await room.load_history()
        return max(entry_id, room.buffer.start, key=entry_order)

    # Periodic checks

    def _keep_watching(self) -> None:
        hub = self.hub
        if hub._running and self._watcher not in hub._tasks:
            interval = min(2.0, timeouts_of(hub.limits)[1] / 4, hub.limits.position_interval / 2)
            loop = repeat(
                self._watch, interval, LoopHealth(f"hub {self.stream}", _log, self._observe, retry_delays=(0.5, 0.5))
            )
            self._watcher = hub._start_loop("hub attach clients", loop)

    async def _watch(self) -> None:
        now = time.monotonic()
        for client in tuple(self._clients.values()):
            try:
                self._check_progress(client, now)
            except Exception:
                # A broken connection must not stop the check of the others.
                _log.warning("could not check whether a client has stalled; closing its connection", exc_info=True)
                client.close(CloseCode.WRITE_ERROR, "write failed", abort=True)
        self._send_positions(now)

    def _check_progress(self, client: AttachClient, now: float) -> None:
        """Disconnect the client if it has stopped reading. Pings can't detect this: they queue behind unsent data."""
        connection = client.own
        if connection.closed:
            self._detach(client)
        elif not connection.buffered:
            client.stuck = None
        elif client.stuck is None or connection.sent > client.stuck[0]:
            client.stuck = connection.sent, now
        elif now - client.stuck[1] >= timeouts_of(self.hub.limits)[1]:
            client.why = "stalled"
            client.close(CloseCode.SLOW, "nothing was read", abort=True)

    def _send_positions(self, now: float) -> None:
        before, self._quiet = self._quiet, {}
        for channel in {channel for client in self._clients.values() for channel in client.members}:
            room = self._rooms.get(channel)
            if not isinstance(room, StreamRoom):
                continue
            newest, since = before.get(channel, ("", now))
            if newest != room.buffer.newest:
                since = now
            elif now - since >= self.hub.limits.position_interval:
                since = now
                position = {"op": "position", "room": self._room_of(channel), "id": room.shard.position}
                frames = Frames((messages.encode(position),), False)
                for member in tuple(room.members):
                    if isinstance(member, AttachMember):
                        member.client.write(frames)
            self._quiet[channel] = room.buffer.newest, since


def _messages_of(snapshot: Snapshot) -> list[bytes]:
    """Return a snapshot's messages. An old-style snapshot holds a list of them; a current one is a single message."""
    data = snapshot.data
    if isinstance(data, list | tuple) and all(isinstance(each, bytes) for each in data):
        return [messages.as_text(each) for each in data]
    return [as_json(data)]
