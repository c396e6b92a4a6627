"""Send and execute directives: the control commands behind ``Hub.subscribe``, ``Hub.block`` and similar methods.

All hubs, including the sender, receive directives in the same order and execute them for their own clients.

A directive is *unconfirmed* until the client is known to have received it.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import math
import os
import secrets
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from typing import Any

import msgspec

from zzol_relay.base.background.tasks import TaskSet, start_task, wait_for_event
from zzol_relay.base.background.user_code import raise_if_cancelled
from zzol_relay.base.errors import BrokerError, BrokerUnavailableError
from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import HubRefused, Observer
from zzol_relay.hub.blocks.change import LIFTED, Change, User, check_future, user_text
from zzol_relay.hub.clients.client import Client, Member, current_command, drop_held_events
from zzol_relay.hub.clients.membership import Membership
from zzol_relay.hub.control.last_events import send_last_events
from zzol_relay.hub.control.server_subscriptions import Options, ServerSubscriptions
from zzol_relay.hub.control.unconfirmed import RECORD_ACTION, Unconfirmed, UnconfirmedRecord
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.redis.announcements import Directive, Disconnect
from zzol_relay.hub.redis.registry import HubRegistry
from zzol_relay.hub.rooms.rooms import Rooms
from zzol_relay.hub.rules import Rules
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, RefusedError
from zzol_relay.hub.wire.protocol import as_json

_log = get_logger("zzol_relay.hub")

CHECK_INTERVAL_SECONDS = 1.0
_DAY_SECONDS = 24 * 3600.0
_MAX_CLIENT_ID_LENGTH = 512
_MAX_INFO_BYTES = 1024
"""Kept small, because every hub holds a subscription's ``info`` in memory for up to a day."""
_LOCAL_EXECUTION_TIMEOUT_SECONDS = 1.0
"""How long a caller waits for its own hub to execute a directive."""
_CONFIRMATION_MARGIN_SECONDS = 1.0
"""How much longer than ``kick_wait`` a caller waits for the hubs to confirm a kick."""
_ROW_TIMEOUT_SECONDS = 1.0
"""How long a slow database may keep a block from reaching Redis."""
_MAX_EXECUTED_EARLY = 10_000
"""How many IDs to remember of disconnects that this hub has executed before their announcement came back."""
_MIN_BACKOFF_SECONDS = 0.25
_MAX_BACKOFF_SECONDS = 10.0
_BLOCKED = "blocked"
_FORGET = "forget"
"""An action that only updates the subscription table."""

_Work = dict[Client, asyncio.Task[None]]
"""The task that completes a directive, for each client that needs one."""


@dataclasses.dataclass(slots=True)
class _DirectiveQueue:
    """Pending directives for one client and channel: at most one unsubscribe or block, followed by one subscribe."""

    waiting: list[Directive]
    task: asyncio.Task[None]
    removed_at: float = 0.0
    """The Unix time at which the latest unsubscribe or block arrived."""
    removal: asyncio.Future[None] | None = None
    """Exists while an unsubscribe or block is pending, and is resolved when it has been executed."""
    wake_retry: asyncio.Event | None = None
    """Exists while a subscribe is being retried after an exception. Setting it ends the backoff."""

    def ends_subscription(self) -> bool:
        """Return whether a waiting directive withdraws the subscribe in progress, or gives it an expiry in the past."""
        return any(each.action != "subscribe" or 0 < each.expires < time.time() for each in self.waiting)

    def end_removal(self) -> None:
        if self.removal is not None:
            self.removal.set_result(None)
            self.removal = None


class Directives:
    """Sends and executes directives. Sending raises ``BrokerError``, ``RefusedError`` or ``ValueError``."""

    def __init__(
        self,
        registry: HubRegistry,
        clients: Mapping[str, Client],
        rooms: Rooms,
        membership: Membership,
        subscriptions: ServerSubscriptions,
        unconfirmed: Unconfirmed,
        limits: Limits,
        observe: Observer,
    ) -> None:
        self._registry = registry
        self._clients = clients
        self._rooms = rooms
        self._stall = rooms.scheduler.stall
        self._membership = membership
        self._subscriptions = subscriptions
        self._blocks = membership.blocks
        self._blocks.on_block = self._enforce_block
        self._subscription_table = registry.subscriptions
        self._tables = {table.name: table for table in (registry.blocks, registry.subscriptions, registry.unconfirmed)}
        self._unconfirmed = unconfirmed
        subscriptions.on_admitted = self._redeliver_subscribes
        subscriptions.on_removed = self._forget_subscription
        self._limits = limits
        self._observe = observe
        self._tasks = TaskSet(on_error=self._failed)
        self._queues: dict[Client, dict[str, _DirectiveQueue]] = {}
        self._closing: dict[Client, asyncio.Task[None]] = {}
        self._awaiting_echo: dict[str, asyncio.Future[_Work]] = {}
        self._executed_early: deque[str] = deque(maxlen=_MAX_EXECUTED_EARLY)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = 0
        self._delayed_connects: weakref.WeakSet[asyncio.Event] = weakref.WeakSet()

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    async def check(self) -> None:
        """Synchronize this hub's user tables with Redis, and store the unconfirmed directives."""
        await self._registry.blocks.check(self._enforce_block)
        await self._subscription_table.check(self._end_if_blocked)
        await self._registry.unconfirmed.check(self._redeliver)
        await self._unconfirmed.write()

    async def stop(self) -> None:
        self._loop = None
        await self._tasks.end()
        self._queues.clear()
        self._closing.clear()
        for table in self._tables.values():
            table.invalidate()

    # Sending directives

    async def subscribe(
        self,
        name: str,
        user: User | None,
        client: str | None,
        options: Options,
        position: Callable[[], Awaitable[tuple[int, str]]],
    ) -> None:
        directive = self._directive("subscribe", user, client, name)
        user = directive.user
        rules = self._rooms.rules.of(directive.channel)
        if rules.subscribe == "nobody":
            raise RefusedError('permission denied: the stream has subscribe = "nobody"')
        if user and rules.owner(directive.channel) not in (None, user):
            raise RefusedError("permission denied: this is the personal channel of another user")
        await self._check_not_blocked(directive)
        info = as_json(options.info)
        data = as_json(options.data)
        if len(info) > _MAX_INFO_BYTES or len(data) > self._limits.max_data:
            text = f"info may have {_MAX_INFO_BYTES} bytes, and data {self._limits.max_data} (the limit max_data)"
            raise RefusedError(text, ErrorCode.LIMIT_EXCEEDED)
        if options.expires:
            check_future(options.expires)
        offset, epoch = await position()
        if type(offset) is not int or not 0 <= offset < 1 << 53 or not isinstance(epoch, str):
            raise ValueError("since must be an offset and an epoch, as history() returns them")
        shard = self._rooms.shard_of(directive.channel)
        entry = await shard.read_end() if shard.stream in self._rooms.durable else ""
        present = self._subscriptions.stored_options(user, directive.channel)
        subscription_id = present.id if present else directive.id
        # A call that only renews the subscription must not reveal the earlier events.
        start_offset = max(options.start_offset, present.start_offset if present else 0)
        kept = Options(
            info=msgspec.json.decode(info), expires=options.expires, id=subscription_id, start_offset=start_offset
        )
        directive = msgspec.structs.replace(
            directive,
            name=name,
            info=kept.info,
            data="" if options.data is None else data.decode(),
            expires=kept.expires,
            offset=offset,
            epoch=epoch,
            from_start=options.from_start,
            entry=entry,
            start_offset=start_offset,
        )
        until = min(time.time() + _DAY_SECONDS, options.expires or math.inf)
        store = functools.partial(self._subscription_table.put, value=msgspec.json.encode(kept), until=until)
        await self._send(directive, store if user else self._registry.announce)

    async def _check_not_blocked(self, directive: Directive) -> None:
        client = self._clients.get(directive.client)
        user = directive.user or (client.user if client else "")
        is_allowed = await self._blocks.prepare_subscribe(user, directive.channel)
        # A call that names only a client has the same result on every hub, although just one of them knows the user.
        if not is_allowed and directive.user:
            raise RefusedError("permission denied: the user is blocked in this channel; unblock the user first")

    async def unsubscribe(self, name: str, user: User | None, client: str | None) -> None:
        directive = self._directive("unsubscribe", user, client, name)
        await self._kick(directive, self._subscription_table.remove if directive.user else self._registry.announce)

    async def disconnect(
        self, user: User | None, client: str | None, code: int, reason: str, keep: Collection[str]
    ) -> None:
        if not user_text(user) and not client:
            raise ValueError("name the user or the client to disconnect")
        directive = self._directive("disconnect", user, client)
        if isinstance(keep, str):
            raise ValueError(f"keep must be a list: keep=[{keep!r}]")
        kept = tuple(keep or ())
        if not all(isinstance(each, str) for each in kept):
            raise ValueError("keep must be a list of clients' ids, which are strings")
        directive = msgspec.structs.replace(directive, code=code, reason=reason, keep=kept)
        # A command that disconnects its own client, such as a logout, must return first, or its reply would be lost.
        targets = self._target_clients(directive)
        if any(_is_caller(target) for target in targets):
            await self._registry.announce(directive)
        else:
            # Wait even if there are no targets yet, or the directive could close a connection that we admit later.
            await self._kick(directive, self._registry.announce)

    async def refresh(self, user: User | None, client: str | None, expires: float) -> None:
        directive = self._directive("refresh", user, client)
        if expires:
            check_future(expires)
        await self._send(msgspec.structs.replace(directive, expires=expires), self._registry.announce)

    async def block(self, user: User, name: str | None, ends: int) -> None:
        await self._change_block(self._directive_for_user("block", user, name), ends)

    async def unblock(self, user: User, name: str | None) -> None:
        await self._change_block(self._directive_for_user("unblock", user, name), LIFTED)

    async def _change_block(self, directive: Directive, ends: int) -> None:
        """Write a change to the database and to Redis. If one of them fails, write the other before raising."""
        write_row = self._blocks.write_row(directive.user, directive.channel, ends)
        writing = start_task(write_row, name="zzol-relay-hub-order")
        try:
            await asyncio.wait((writing,), timeout=_ROW_TIMEOUT_SECONDS)
            error = writing.exception() if writing.done() else None
            if isinstance(error, RefusedError | ValueError):
                raise error
            row = writing.result() if writing.done() and error is None else None
            try:
                await self._send_change(directive, ends, row)
            except BrokerError:
                await asyncio.wait((writing,))
                if writing.exception() is None:
                    self._take_row(writing.result())
                    await self._correct_copy(directive, ends, sent=row, stored=writing.result())
                raise
            await self._correct_copy(directive, ends, sent=row, stored=await writing)
        finally:
            writing.cancel()

    async def _correct_copy(self, directive: Directive, ends: int, sent: Change | None, stored: Change) -> None:
        """If the row came too late for the copy, and has kept a longer block, don't let that copy replace it."""
        if sent is None and stored.ends > ends:
            await self._blocks.write_copy(directive, stored.ends, stored)

    async def _send_change(self, directive: Directive, ends: int, row: Change | None) -> None:
        async def block(directive: Directive) -> None:
            stored = self._subscription_table.of_user(directive.user)
            ended = [channel for channel in stored if directive.channel in ("", channel)]
            await self._blocks.write_copy(directive, ends, row)
            forget = [Directive(_FORGET, user=directive.user, channel=channel) for channel in ended]
            await asyncio.gather(*map(self._subscription_table.remove, forget))

        if ends == LIFTED:
            await self._send(directive, functools.partial(self._blocks.write_copy, ends=ends, row=row))
        else:
            await self._kick(directive, block)

    def _take_row(self, row: Change | None) -> None:
        """Apply a change that Redis may never announce. Other hubs find it at their next read of the database."""
        loop = self._running_loop()
        if row is None or loop is None:
            return
        if asyncio.get_running_loop() is loop:
            self._blocks.take([row])
        else:
            loop.call_soon_threadsafe(self._blocks.take, [row])

    def _directive_for_user(self, action: str, user: User, name: str | None) -> Directive:
        if not user_text(user):
            raise ValueError("name a user")
        return self._directive(action, user, None, name)

    def _directive(self, action: str, user: User | None, client: str | None, name: str | None = None) -> Directive:
        user = user_text(user)
        if not user and not client:
            raise ValueError("name a user or a client")
        if client and (not isinstance(client, str) or len(client) > _MAX_CLIENT_ID_LENGTH):
            raise ValueError(f"the client must be a string of at most {_MAX_CLIENT_ID_LENGTH} characters")
        channel = ""
        if name is not None:
            channel = self._rooms.rules.channel(name)
            # This raises for a channel that the hub does not serve.
            self._rooms.shard_of(channel)
        return Directive(action, id=secrets.token_hex(8), user=user, client=client or "", channel=channel)

    async def _kick(self, directive: Directive, announce: Callable[[Directive], Awaitable[object]]) -> None:
        """Send a directive that removes clients, and wait until every hub has confirmed that they are gone."""
        if self._may_wait_for_caller(directive):
            await self._send(directive, announce)
            return
        confirmations = self._registry.confirmations
        hubs = dict.fromkeys(self._own_hub(), "this hub") | await confirmations.confirming_hubs()
        timeout = self._limits.kick_wait + _CONFIRMATION_MARGIN_SECONDS
        deadline = time.monotonic() + timeout
        await self._send(msgspec.structs.replace(directive, confirm=True), announce)
        silent = await confirmations.wait(directive.id, hubs, deadline, self._own_hub)
        if silent:
            names = ", ".join(sorted(hubs[hub] for hub in silent))
            raise BrokerUnavailableError(
                f"the {directive.action} was sent, but these hubs didn't confirm it within {timeout:g} s: {names}"
            )

    def _own_hub(self) -> set[str]:
        return {self._registry.hub_id} if self._running_loop() else set()

    def _may_wait_for_caller(self, directive: Directive) -> bool:
        """Return whether the caller is a callback of a client that the directive removes, or that is connecting."""
        if current_command.get() is None:
            return False
        connecting = [client for client in tuple(self._clients.values()) if not client.connected]
        return any(map(_is_caller, (*self._target_clients(directive), *connecting)))

    async def _send(self, directive: Directive, announce: Callable[[Directive], Awaitable[object]]) -> None:
        """Announce a directive, and wait briefly for this hub to execute it, so that later calls see its effect."""
        loop = self._running_loop()
        if loop is None:
            # This hub isn't running, so it won't execute the directive.
            await announce(directive)
            return
        echo: asyncio.Future[_Work] = loop.create_future()
        self._awaiting_echo[directive.id] = echo
        try:
            await announce(directive)
            execution = self._wait_for_execution(directive, echo)
            if asyncio.get_running_loop() is loop:
                await execution
                return
            # Only the hub's own loop may wait for its futures. That loop may be blocked, or stop meanwhile.
            try:
                on_hub = asyncio.run_coroutine_threadsafe(execution, loop)
            except RuntimeError:
                # The loop has closed, but the other hubs have received the directive.
                execution.close()
                return
            await asyncio.wait((asyncio.wrap_future(on_hub),), timeout=1.1 * _LOCAL_EXECUTION_TIMEOUT_SECONDS)
        finally:
            del self._awaiting_echo[directive.id]

    def _running_loop(self) -> asyncio.AbstractEventLoop | None:
        """Return the loop on which this hub is running. A forked child inherits the loop, but doesn't run it."""
        is_running = self._loop is not None and self._loop.is_running() and self._pid == os.getpid()
        return self._loop if is_running else None

    async def _wait_for_execution(self, directive: Directive, echo: asyncio.Future[_Work]) -> None:
        deadline = time.monotonic() + _LOCAL_EXECUTION_TIMEOUT_SECONDS
        await asyncio.wait((echo,), timeout=_LOCAL_EXECUTION_TIMEOUT_SECONDS)
        if not echo.done():
            if directive.action == "disconnect" and directive.id in self._awaiting_echo:
                # When the announcement arrives, it would also close the connections that we admit until then.
                self._executed_early.append(directive.id)
                self._confirm_when_done(directive, self._execute(directive))
            return
        work = echo.result()
        connecting = self._subscriptions.connecting
        own_connect = self._connect_of_caller() if any(client in connecting for client in work) else None
        # A client's directives wait for its connect, which may be waiting for the caller: either directly, or because
        # its own callback is waiting for the caller's client. That is certain if the caller is the callback. A task
        # that the callback has started may or may not be awaited, so we find out by waiting once.
        is_callback = asyncio.current_task() in self._subscriptions.joining_tasks
        if own_connect is not None and (is_callback or own_connect in self._delayed_connects):
            work = {client: task for client, task in work.items() if client not in connecting}
        if not work:
            return
        _, unfinished = await asyncio.wait(work.values(), timeout=deadline - time.monotonic())
        if own_connect is not None and unfinished:
            self._delayed_connects.add(own_connect)

    def _connect_of_caller(self) -> asyncio.Event | None:
        connecting = self._subscriptions.connecting
        return next((ended for client, ended in connecting.items() if _is_caller(client)), None)

    # Executing directives

    def received(self, directives: Sequence[Directive | Disconnect]) -> None:
        for directive in directives:
            try:
                self._receive_one(directive)
            except Exception:
                # One failure must not drop the remaining directives.
                _log.exception("a directive (control command) failed")
                self._observe(HubRefused("internal"))

    async def execute_pending(self) -> None:
        """After a stall, wait until the directives that are in Redis have removed their clients."""
        await self._registry.wait_for_directives()
        for client in tuple(self._subscriptions.connecting):
            # Its removal waits for its connect reply, which would come with the later events.
            if any(queue.removal for queue in self._queues.get(client, {}).values()):
                client.close(CloseCode.INSUFFICIENT_STATE, "insufficient state")
        while removals := [
            queue.removal
            for client, queues in self._queues.items()
            for channel, queue in queues.items()
            if queue.removal and channel in client.members and client not in self._subscriptions.connecting
        ]:
            await asyncio.wait(removals)
        for closing in tuple(self._closing.values()):
            closing.cancel()
        await asyncio.sleep(0)

    def _receive_one(self, directive: Directive | Disconnect) -> None:
        if isinstance(directive, Disconnect):
            directive = Directive(
                "disconnect",
                user=directive.user or "",
                client=directive.client or "",
                code=directive.code,
                reason=directive.reason,
            )
        if directive.action == "disconnect" and directive.id in self._executed_early:
            self._executed_early.remove(directive.id)
            return
        if directive.change is not None and directive.change.table in self._tables:
            self._tables[directive.change.table].received(directive.change)
        tasks = self._execute(directive)
        own = self._awaiting_echo.get(directive.id)
        if own is not None and not own.done():
            own.set_result(tasks)
        self._confirm_when_done(directive, tasks)

    def _confirm_when_done(self, directive: Directive, work: _Work) -> None:
        async def confirm(removals: Collection[asyncio.Future[None]]) -> None:
            if removals:
                timeout = self._limits.command_timeout + self._limits.kick_wait
                _, unfinished = await asyncio.wait(removals, timeout=timeout)
                if unfinished:
                    return
            # The sender raises an error if the confirmation doesn't arrive.
            with contextlib.suppress(BrokerError):
                if directive.action == "unsubscribe":
                    # If this hub died after confirming, a client that missed the directive could resume elsewhere.
                    await self._unconfirmed.save(work, directive)
                await self._registry.confirmations.confirm(directive.id, self._registry.hub_id)

        if directive.confirm:
            self._spawn(confirm(self._pending_removals(directive.channel, work)))

    def _pending_removals(self, channel: str, work: _Work) -> list[asyncio.Future[None]]:
        """Return what must finish before the kicked clients can receive no more events.

        That excludes their queued subscribes, which may be slow: an earlier one has been withdrawn by now, and a later
        one is meant to deliver events.
        """
        if not channel:
            return list(work.values())
        receiving = [client for client in work if channel in client.members or client in self._subscriptions.connecting]
        return [self._queues[client][channel].removal or work[client] for client in receiving]

    def _enforce_block(self, user: str, channel: str) -> None:
        self._execute(Directive("block", user=user, channel=channel))

    def _execute(self, directive: Directive) -> _Work:
        """Execute a directive, and return the tasks that complete it. Ignore unknown actions from newer releases."""
        tasks: dict[Client, asyncio.Task[None] | None] = {}
        if directive.action == "unsubscribe":
            self._membership.invalidate_pending_joins(directive.channel, directive.user, directive.client)
        elif directive.action == "block":
            if self._blocks.is_overruled(directive.user, directive.channel):
                return {}
            for channel in self._subscription_table.of_user(directive.user):
                self._end_if_blocked(directive.user, channel)
        elif directive.action == RECORD_ACTION:
            self._redeliver(directive.user, directive.channel)
        for client in self._target_clients(directive):
            if directive.action == "block":
                _forbid_publishing(client, directive.channel)
            if directive.action == "disconnect":
                tasks[client] = self._close(client, directive.code, directive.reason)
            elif directive.action == "block" and not directive.channel:
                tasks[client] = self._close(client, CloseCode.FORCE_DISCONNECT, _BLOCKED)
            elif directive.action == "subscribe":
                tasks[client] = self._enqueue_subscribe(client, directive)
            elif directive.action in ("unsubscribe", "block"):
                if not directive.user:
                    self._end_stored_subscription(client, directive.channel)
                tasks[client] = self._enqueue_removal(client, directive)
            elif directive.action == "refresh":
                client.grant = dataclasses.replace(client.grant, expires=directive.expires or math.inf)
        return {client: task for client, task in tasks.items() if task is not None}

    def _end_if_blocked(self, user: str, channel: str) -> None:
        """End a stored subscription that predates a block, in case the hub that sent the block didn't remove it."""
        blocked_at = max(self._blocks.changed_at(user, channel), self._blocks.changed_at(user, ""))
        self._subscription_table.end(user, channel, stored_before=blocked_at)

    def _forget_subscription(self, member: Member) -> None:
        """End the user's stored subscription after ``Member.unsubscribe``, here at once and on other hubs soon."""

        async def announce() -> None:
            # If this fails, the next check writes this hub's tombstone.
            with contextlib.suppress(BrokerError):
                await self._subscription_table.remove(Directive(_FORGET, user=user, channel=member.channel))

        user = member.client.user
        stored_at = self._subscription_table.changed_at(user, member.channel)
        if stored_at:
            self._subscription_table.end(user, member.channel, stored_before=stored_at + 1)
            self._spawn(announce())

    def _end_stored_subscription(self, client: Client, channel: str) -> None:
        """End the user's stored subscription after an unsubscribe that names only a client.

        The sending hub couldn't remove the subscription, because it didn't know the user.
        """
        member = client.members.get(channel)
        queue = self._queues.get(client, {}).get(channel)
        # A subscribe may still be waiting: for a seat or a snapshot, or for an earlier removal to finish.
        is_joining = queue is not None and (member is None or any(each.action == "subscribe" for each in queue.waiting))
        if is_joining or (member is not None and member.by_server):
            self._subscription_table.end(
                client.user, channel, stored_before=self._subscription_table.changed_at(client.user, channel) + 1
            )

    def _target_clients(self, directive: Directive) -> list[Client]:
        by_user = self._subscriptions.by_user
        if directive.client:
            found = [self._clients[directive.client]] if directive.client in self._clients else []
        elif directive.action in ("subscribe", "refresh"):
            found = list(by_user.get(directive.user, ()))
        else:
            found = [*by_user.get(directive.user, ()), *self._membership.anonymous_clients_of(directive.user)]
        return [
            client
            for client in found
            if client.id not in directive.keep and (not directive.user or directive.user in _users(client))
        ]

    def _close(self, client: Client, code: int, reason: str) -> asyncio.Task[None] | None:
        async def close() -> None:
            try:
                await self._send_last_events(client, None)
            finally:
                del self._closing[client]
                client.close(code, reason)

        if client not in self._closing:
            has_no_events = not client.members and client not in self._subscriptions.connecting
            if has_no_events or self._stall.is_holding():
                client.close(code, reason)
                return None
            # Stop accepting the client's inputs now, while its last events are still being delivered.
            client.ignore_messages = True
            self._closing[client] = self._spawn(close())
        return self._closing[client]

    def _enqueue_subscribe(self, client: Client, directive: Directive) -> asyncio.Task[None] | None:
        if self._blocks.get(client.user, directive.channel):
            # Refuse now. In the queue, the subscribe could outlast the block, and then deliver events from during it.
            self._observe(HubRefused("permission_denied"))
            return None
        task = self._enqueue(client, directive)
        subscription = self._subscriptions.stored_options(directive.user, directive.channel)
        if task is not None and subscription is not None and not directive.client:
            data = directive.data if len(directive.data.encode()) <= _MAX_INFO_BYTES else ""
            recorded = msgspec.structs.replace(directive, data=data, info=None, change=None)
            self._unconfirmed.expect(client, UnconfirmedRecord(recorded, time.time(), subscription.id))
        return task

    def _enqueue_removal(self, client: Client, directive: Directive) -> asyncio.Task[None] | None:
        task = self._enqueue(client, directive)
        if task is not None:
            queue = self._queues[client][directive.channel]
            queue.removed_at = time.time()
            queue.removal = queue.removal or asyncio.get_running_loop().create_future()
        return task

    def _enqueue(self, client: Client, directive: Directive) -> asyncio.Task[None] | None:
        """Queue a directive for this client. Return the task that executes it, or None if there is nothing to do."""
        is_subscribe = directive.action == "subscribe"
        queues = self._queues.get(client, {})
        queue = queues.get(directive.channel)
        if queue is not None:
            # A new directive supersedes the queued ones, except that a subscribe runs after a queued unsubscribe.
            leaving = [each for each in queue.waiting if each.action != "subscribe"]
            queue.waiting[:] = [*leaving, directive] if is_subscribe else [directive]
            if queue.wake_retry is not None:
                queue.wake_retry.set()
            return queue.task
        applies_now = client.connected if is_subscribe else directive.channel in client.members
        may_apply_soon = client in self._subscriptions.connecting
        if not applies_now and not may_apply_soon:
            return None
        # Failing subscribes have their own limit, so that they can't keep the client out of other channels.
        if is_subscribe and len(queues) - _count_failing(queues) >= self._limits.subscriptions:
            self._observe(HubRefused("limit_exceeded"))
            return None
        task = self._spawn(self._drain_queue(client, directive.channel))
        self._queues.setdefault(client, {})[directive.channel] = _DirectiveQueue(waiting=[directive], task=task)
        return task

    async def _drain_queue(self, client: Client, channel: str) -> None:
        queues = self._queues[client]
        try:
            while queues[channel].waiting:
                directive = queues[channel].waiting.pop(0)
                if directive.action == "subscribe":
                    await self._subscribe_with_retries(client, directive)
                else:
                    await self._unsubscribe(client, directive)
                    queues[channel].end_removal()
        finally:
            queues.pop(channel).end_removal()
            if not queues:
                del self._queues[client]

    async def _subscribe_with_retries(self, client: Client, directive: Directive) -> None:
        """Retry after exceptions, such as a callback's database error, until a later directive supersedes this one."""
        queues = self._queues[client]
        queue = queues[directive.channel]
        backoff = _MIN_BACKOFF_SECONDS
        while True:
            try:
                await self._subscribe(client, directive)
                break
            except Exception as error:
                raise_if_cancelled()
                if queue.wake_retry is None:
                    # Report only the first failure, because a broken callback would flood the log.
                    self._failed(error)
                    queue.wake_retry = asyncio.Event()
            if queue.waiting or _count_failing(queues) > self._limits.subscriptions:
                break
            await wait_for_event(queue.wake_retry, backoff)
            if queue.waiting or client.closed:
                break
            backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)
        queue.wake_retry = None

    async def _subscribe(self, client: Client, directive: Directive) -> None:
        connected = self._subscriptions.connecting.get(client)
        if connected is not None:
            await connected.wait()
        if not client.connected or directive.user not in ("", client.user):
            return
        data = directive.data.encode() or None
        options = Options(
            directive.info,
            data,
            directive.expires,
            by_directive=True,
            from_start=directive.from_start,
            entry=directive.entry,
            start_offset=directive.start_offset,
        )
        # Fall back to the full channel name if this hub's default stream differs from the sender's.
        name_fits = self._rooms.rules.channel(directive.name) == directive.channel
        name = directive.name if name_fits else directive.channel
        present = client.members.get(directive.channel)
        if present is not None:
            self._subscriptions.renew(present, directive.expires)
            present.start_offset = directive.start_offset
        queue = self._queues[client][directive.channel]
        add = functools.partial(
            self._subscriptions.add, client, name, options, directive.offset, directive.epoch, queue.ends_subscription
        )
        # Keep retrying until a later directive supersedes this one, because the client wouldn't know if we gave up.
        while not await add():
            if queue.waiting:
                return
        member = client.members.get(directive.channel)
        if member is not None and member is not present and member.by_server:
            self._unconfirmed.pushed(client, directive)
        elif not client.closed:
            self._unconfirmed.confirm_without_push(client, directive)

    async def _unsubscribe(self, client: Client, directive: Directive) -> None:
        # Date the removal from before the wait, because the client may resume on a new connection in the meantime.
        removed_at = self._queues[client][directive.channel].removed_at
        room = self._rooms.get(directive.channel)
        member: Member | None = client.members.get(directive.channel)
        try:
            await self._send_last_events(client, directive.channel)
        finally:
            member = client.members.get(directive.channel, member)
            if member is not None:
                # The directive has ended the stored subscription already, and a later one may have stored another.
                member.on_removed = None
                drop_held_events(client, member.channel_name)
                member.unsubscribe(_BLOCKED if directive.action == "block" else "")
        # Server-side subscriptions and blocks need no UnconfirmedRecord, because their tables are checked on reconnect.
        is_for_user = directive.action == "unsubscribe" and not directive.client
        was_own_subscription = member is not None and not member.by_server
        if is_for_user and was_own_subscription and room is not None:
            recorded = msgspec.structs.replace(directive, offset=room.offset(), change=None)
            self._unconfirmed.expect(client, UnconfirmedRecord(recorded, removed_at))
            self._unconfirmed.pushed(client, directive)
        else:
            self._unconfirmed.confirm_without_push(client, directive)

    async def _send_last_events(self, client: Client, channel: str | None) -> None:
        connected = self._subscriptions.connecting.get(client)
        if connected is not None:
            await connected.wait()
        if self._stall.is_holding():
            # The caller may have stopped waiting for this hub, and have published more since.
            return
        members = [member for member in client.members.values() if channel in (None, member.channel)]
        await send_last_events(self._rooms, client, members, self._limits.kick_wait)

    # Redelivering directives that an earlier connection has missed

    def _redeliver(self, user: str, key: str) -> None:
        """Apply a changed ``UnconfirmedRecord``, in case the user has already reconnected to this hub."""
        channel = key.partition(" ")[2]
        for client in tuple(self._subscriptions.by_user.get(user, ())):
            self._redeliver_subscribes(client, channel)
        room = self._rooms.get(channel)
        if room is None:
            return
        for member in tuple(room.members_of(user)):
            if not member.by_server and self._unconfirmed.consume_missed_unsubscribe(member):
                member.unsubscribe()

    def _redeliver_subscribes(self, client: Client, only_in: str | None = None) -> None:
        for record in self._unconfirmed.subscribes(client.user):
            channel = record.directive.channel
            subscription = self._subscriptions.stored_options(client.user, channel)
            if only_in not in (None, channel) or subscription is None or subscription.id != record.subscription:
                continue
            if channel not in client.members and channel not in self._queues.get(client, ()):
                self._enqueue(
                    client,
                    msgspec.structs.replace(record.directive, info=subscription.info, expires=subscription.expires),
                )

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self._tasks.start(work, name="zzol-relay-hub-order")

    def _failed(self, error: BaseException) -> None:
        _log.error("a directive (control command) failed", exc_info=error)
        self._observe(HubRefused("internal"))


def _is_caller(client: Client) -> bool:
    """Return whether the current code runs in one of the client's commands, or in a task or thread that one started."""
    inherited = current_command.get()
    command = asyncio.current_task() if inherited is None else inherited()
    return command in client.command_tasks


def _count_failing(queues: Mapping[str, _DirectiveQueue]) -> int:
    return sum(queue.wake_retry is not None for queue in queues.values())


def _users(client: Client) -> Collection[str]:
    """Return the user IDs that a client acts as. An anonymous client may have one per subscription token."""
    return (client.user,) if client.user else {member.user for member in client.members.values()}


def _forbid_publishing(client: Client, channel: str) -> None:
    """Stop the client from publishing in ``channel``, or in all its channels if ``channel`` is empty.

    This also applies to publications that are still waiting for the backend's response.
    """
    for member in client.members.values():
        if channel in ("", member.channel):
            member.rules = _without_publishing(member.rules)


@functools.cache
def _without_publishing(rules: Rules) -> Rules:
    """Return a copy of the rules that forbids publishing. Cached, because validating rules is slow."""
    return dataclasses.replace(rules, publish="nobody")
