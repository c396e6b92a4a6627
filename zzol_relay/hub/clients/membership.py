"""Add clients to rooms and remove them.

There is no gap between recovered and live events, because the final step of a join has no ``await``: it replies to the
client and adds the member to the room before the event loop can read more entries. Events that arrive while the client
is waiting for that step are buffered.

``Unconfirmed`` tracks the directives (control commands) that a client may have missed.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from zzol_relay.base.background.user_code import CALLBACK_ERRORS, containing_cancellations
from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import HubRefused, HubSubscribed, HubUnsubscribed, Observer
from zzol_relay.hub.backend.calls import BackendCalls
from zzol_relay.hub.blocks.enforced import EnforcedBlocks
from zzol_relay.hub.callbacks import Callbacks, OnSubscribe, result_of
from zzol_relay.hub.clients.client import Client, Member, current_command, pushes_for
from zzol_relay.hub.control.unconfirmed import Unconfirmed
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.private_data.per_user_validation import PerUserValidator
from zzol_relay.hub.rooms.room import Room
from zzol_relay.hub.rooms.rooms import Rooms
from zzol_relay.hub.rooms.snapshot import Snapshot
from zzol_relay.hub.rooms.start import Joining
from zzol_relay.hub.rules import Subscribers, satisfies_rule
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, RefusedError, try_again
from zzol_relay.hub.wire.protocol import Reply, Request

_log = get_logger("zzol_relay.hub")

_MAX_NESTED_UNSUBSCRIBES = 50
"""How deep ``unsubscribe`` callbacks may nest. Each level takes at least five of Python's 1,000 stack frames."""


class MemberListener(Protocol):
    """Tracks who is in which channel. Implemented by ``Presence`` and ``Visits``."""

    def changed(self, member: Member) -> None:
        """Called when a member joins, leaves or refreshes its token."""


class Membership:
    """Authorizes subscriptions, and adds and removes the members of rooms."""

    def __init__(
        self,
        rooms: Rooms,
        listeners: Sequence[MemberListener],
        callbacks: Callbacks,
        limits: Limits,
        observe: Observer,
        blocks: EnforcedBlocks,
        backend: BackendCalls,
        unconfirmed: Unconfirmed,
        per_user_validator: PerUserValidator,
    ) -> None:
        self.blocks = blocks
        self.asking_commands: Counter[asyncio.Task[Any] | None] = Counter()
        """How many ``subscribe`` callbacks each command is waiting for."""
        self._rooms = rooms
        self._listeners = listeners
        self._callbacks = callbacks
        self._backend = backend
        self._unconfirmed = unconfirmed
        self._per_user_validator = per_user_validator
        self._limits = limits
        self._observe = observe
        self._entering: dict[str, set[Member]] = {}
        """Joins in progress, by channel. Removing a member makes its join fail with a temporary error."""
        self._anonymous_members: dict[str, set[Member]] = {}
        """Members whose connection is anonymous, keyed by the user ID in their subscription token."""
        self._unsubscribe_depth = 0
        self._postponed_unsubscribes: deque[Member] = deque()
        """Members that have left, but whose ``unsubscribe`` callback would have nested too deeply."""

    @property
    def awaits_callbacks(self) -> bool:
        """Whether ``enter`` awaits application code."""
        return self._callbacks.subscribe is not None or self._callbacks.snapshot is not None

    async def enter(self, member: Member, request: Request, send_reply: Callable[[Reply], None]) -> None:
        """Authorize a member and add it to its room, or raise ``RefusedError`` or ``BrokerError``.

        Authorization comes first, so that an unauthorized client can't make the hub open a room. Backend authorization
        is the exception, because the room must be open to capture events that arrive during the backend call.
        """
        self._entering.setdefault(member.channel, set()).add(member)
        try:
            await self._enter(member, request, send_reply)
        finally:
            _discard(self._entering, member.channel, member)

    def invalidate_pending_joins(self, channel: str, user: str, client: str) -> None:
        """Make matching joins in progress retry after an unsubscribe, because their authorization may be stale."""
        for member in tuple(self._entering.get(channel, ())):
            # Server-side subscriptions are already queued in order with the directive.
            if not member.by_server and user in ("", member.user) and client in ("", member.client.id):
                _discard(self._entering, channel, member)

    def anonymous_clients_of(self, user: str) -> set[Client]:
        """Return the anonymous clients that have subscribed with a token for this user."""
        return {member.client for member in self._anonymous_members.get(user, ())}

    async def _enter(self, member: Member, request: Request, send_reply: Callable[[Reply], None]) -> None:
        subscribe = self._callbacks.subscribe
        await self._wait_for_turn(member)
        await self.blocks.recheck(member.user, member.channel)
        await self.blocks.recheck(member.user, "")
        self.check_not_barred(member)
        self._check_space(member)
        # Only a callback that is marked with ``DecidesAlone`` can lack a rule.
        default_rule: Subscribers = "token" if subscribe is None else "anyone"
        subscribe_rule = member.rules.subscribe or default_rule
        if subscribe_rule != "backend" and not satisfies_rule(subscribe_rule, member.user, member.granted):
            raise RefusedError("permission denied")
        if subscribe is not None and not await self._ask(subscribe, member):
            raise RefusedError("permission denied")
        try:
            if member.client.closed:
                raise RefusedError("permission denied")
            async with self._rooms.visit(member.channel, request.epoch) as room:
                with room.expecting(member):
                    backend_state = None
                    if subscribe_rule == "backend" and not member.by_server:
                        backend_state = await self._backend.subscribe(room, member, request)
                    joining = Joining(
                        member=member,
                        request=request,
                        backend_state=backend_state,
                        snapshot=None if self._callbacks.snapshot is None else self._snapshot,
                        wait_for_turn=functools.partial(self._wait_for_turn, member),
                    )
                    await self._join(room, joining, send_reply)
        finally:
            if not member.subscribed:
                member.end()

    async def _ask(self, subscribe: OnSubscribe, member: Member) -> bool:
        """Run the ``subscribe`` callback, and keep its command from being canceled if the client leaves meanwhile."""
        reference = current_command.get()
        command = None if reference is None else reference()
        self.asking_commands[command] += 1
        try:
            with containing_cancellations():
                return await result_of(subscribe, member)
        finally:
            self.asking_commands[command] -= 1
            if not self.asking_commands[command]:
                del self.asking_commands[command]

    def check_not_barred(self, member: Member) -> None:
        """Raise ``RefusedError`` for a blocked user, another user's channel, or a private channel without a token."""
        user = member.user
        owner = member.rules.owner(member.channel)
        if owner is not None and (owner != user or not user):
            raise RefusedError("permission denied: this is the personal channel of another user")
        if not member.granted and member.rules.is_private(member.key):
            raise RefusedError("permission denied: this channel is private, and needs a token that allows it")
        if self.blocks.get(user, member.channel) or self.blocks.get(user, ""):
            raise RefusedError("permission denied: blocked")

    def leave(self, member: Member) -> None:
        if member.subscribed:
            del member.client.members[member.channel]
            self._rooms.leave(member)
            self._changed(member)
            self._observe(HubUnsubscribed(member.channel.partition(":")[0]))
        if self._callbacks.unsubscribe is None:
            return
        # A callback that removes the room's other members would recurse once per member. Beyond the limit, run the
        # callbacks one after another instead, as soon as the innermost one has returned.
        if self._unsubscribe_depth >= _MAX_NESTED_UNSUBSCRIBES:
            self._postponed_unsubscribes.append(member)
            return
        self._call_unsubscribe(member)
        while self._postponed_unsubscribes:
            self._call_unsubscribe(self._postponed_unsubscribes.popleft())

    def _call_unsubscribe(self, member: Member) -> None:
        assert self._callbacks.unsubscribe is not None
        self._unsubscribe_depth += 1
        try:
            self._callbacks.unsubscribe(member)
        except CALLBACK_ERRORS:
            _log.exception("the callback unsubscribe failed")
            self._observe(HubRefused("internal"))
        finally:
            self._unsubscribe_depth -= 1

    def refreshed(self, member: Member) -> None:
        """Apply a member's new token, which may assign a user ID to a previously anonymous member."""
        try:
            self.check_not_barred(member)
        except RefusedError:
            member.unsubscribe("blocked")
            raise
        room = self._rooms.get(member.channel)
        if room is not None and room.members[member] != member.user:
            room.discard(member)
            room.add(member)
            self._limit_connections_of_user(room, member.user)
        self._changed(member)

    def _changed(self, member: Member) -> None:
        for listener in self._listeners:
            listener.changed(member)
        if member.user != member.client.user:
            if member.subscribed:
                self._anonymous_members.setdefault(member.user, set()).add(member)
            else:
                _discard(self._anonymous_members, member.user, member)

    async def _join(self, room: Room, joining: Joining, send_reply: Callable[[Reply], None]) -> None:
        member = joining.member
        client = member.client
        start = await room.start_for(joining)

        # Don't await from here on, or the client could miss events (see the module docstring).
        self._check_still_allowed(member)
        if not member.by_server:
            member.resume_offset = joining.resume_offset
            if self._unconfirmed.consume_missed_unsubscribe(member):
                raise RefusedError("permission denied: the server has unsubscribed the client while it was away")
        send_reply({
            "recoverable": True,
            "positioned": True,
            "was_recovering": joining.request.recover,
            "recovered": start.recovered,
            "epoch": start.epoch,
            "offset": start.offset,
            **start.content,
        })  # fmt: skip
        if start.following:
            client.write(pushes_for(member, start.following))
        member.joined_at = time.monotonic()
        room.join(joining, start)
        client.members[room.channel] = member
        self._changed(member)
        self._observe(HubSubscribed(room.shard.stream, start.how))
        self._limit_connections_of_user(room, member.user)

    async def _snapshot(self, member: Member) -> Snapshot | None:
        assert self._callbacks.snapshot is not None
        with containing_cancellations():
            snapshot: Snapshot | None = await result_of(self._callbacks.snapshot, member)
        if isinstance(snapshot, Snapshot):
            self._per_user_validator.check_snapshot(member.channel, snapshot.data)
        return snapshot

    async def _wait_for_turn(self, member: Member, size: int = 0) -> None:
        """Throttle a join: wait for the scheduler, and for space in the client's send buffer."""
        if member.client.connected:
            await member.client.wait_for_turn(member.channel, size)
        else:
            # Skip backpressure: nothing is sent before the connect reply, so the buffer can't drain yet.
            await self._rooms.scheduler.take(member.channel, size)
            await self._rooms.scheduler.stall.wait()

    def _check_still_allowed(self, member: Member) -> None:
        if member.ended or member.client.closed:
            raise RefusedError("permission denied")
        if member.channel in member.client.members:
            # In the meantime, the server subscribed the client, or the client used the other (short or full) name.
            raise RefusedError("already subscribed", ErrorCode.ALREADY_SUBSCRIBED)
        self.check_not_barred(member)
        if member.rules is not self._rooms.rules.of(member.channel):
            raise try_again("the stream's rules have changed; try again")
        if member.revoked:
            raise try_again("the token has changed; try again")
        if member not in self._entering.get(member.channel, ()):
            raise try_again("the server has unsubscribed the client meanwhile; try again")
        self._check_space(member)

    def _check_space(self, member: Member) -> None:
        limits = self._limits
        room = self._rooms.get(member.channel)
        if len(member.client.members) >= limits.subscriptions:
            raise RefusedError(f"more than {limits.subscriptions} subscriptions", ErrorCode.LIMIT_EXCEEDED)
        if room is None or len(room.members) < limits.room_connections:
            return
        # A user at the connection limit needs no free slot, because this connection will replace their oldest one.
        if len(room.members_of(member.user)) < limits.user_connections:
            raise RefusedError("the room is full", ErrorCode.LIMIT_EXCEEDED, temporary=True)

    def _limit_connections_of_user(self, room: Room, user: str) -> None:
        """Close the user's excess connections, oldest first: after repeated reconnects, those are most likely dead."""
        for member in room.members_of(user)[: -self._limits.user_connections]:
            member.client.close(CloseCode.CONNECTION_LIMIT, "the same user has too many newer connections")
            member.end()


def _discard(sets: dict[str, set[Member]], key: str, member: Member) -> None:
    members = sets.get(key)
    if members is not None:
        members.discard(member)
        if not members:
            del sets[key]
