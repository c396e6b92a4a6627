"""Orders to all hubs: subscribe, unsubscribe, disconnect, refresh, block. ``Hub`` explains them.

Each hub hears them in the same order, also its own, and carries them out for its clients.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import math
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from typing import Any

import msgspec

from zzol_relay.background.tasks import end_tasks
from zzol_relay.core.log import get_logger
from zzol_relay.core.telemetry import HubRefused, Observer
from zzol_relay.hub.client import Client
from zzol_relay.hub.codes import CloseCode, ErrorCode, RefusedError
from zzol_relay.hub.last_events import send_last_events
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.membership import Membership
from zzol_relay.hub.protocol import as_json
from zzol_relay.hub.rooms import Rooms
from zzol_relay.hub.rules import Rules
from zzol_relay.hub.server_subscriptions import Options, ServerSubscriptions
from zzol_relay.streams.hub.announcements import Disconnect, Order
from zzol_relay.streams.hub.registry import HubRegistry
from zzol_relay.streams.hub.user_table import MAX_RECORDS

__all__ = ["CHECK_INTERVAL", "Orders"]

_log = get_logger("zzol_relay.hub")

CHECK_INTERVAL = 1.0
_DAY = 24 * 3600.0
_LATEST = 9_999_999_999
"""The year 2286. A larger number is most likely in milliseconds."""
_MAX_NAME = 512
_MAX_INFO = 1024
"""Every hub keeps it in memory for a day."""
_OWN_WAIT = 1.0
"""Seconds that a caller waits for its own hub to carry an order out."""
_BLOCKED = "blocked"


@dataclasses.dataclass(slots=True)
class _Line:
    """The orders for one client and channel that have not begun: at most an unsubscribe, and then a subscribe."""

    waiting: list[Order]
    task: asyncio.Task[None]


class Orders:
    """The async methods raise ``BrokerError``, ``RefusedError``, and ``ValueError`` for an invalid argument."""

    def __init__(
        self,
        registry: HubRegistry,
        clients: Mapping[str, Client],
        rooms: Rooms,
        membership: Membership,
        subscriptions: ServerSubscriptions,
        limits: Limits,
        observe: Observer,
    ) -> None:
        self._registry = registry
        self._clients = clients
        self._rooms = rooms
        self._membership = membership
        self._subscriptions = subscriptions
        self._blocks = registry.blocks
        self._ordered = registry.subscriptions
        self._limits = limits
        self._observe = observe
        self._tasks: set[asyncio.Task[None]] = set()
        self._lines: dict[Client, dict[str, _Line]] = {}
        self._closing: dict[Client, asyncio.Task[None]] = {}
        self._own: dict[str, asyncio.Future[list[asyncio.Task[None]]]] = {}

    async def check(self) -> None:
        """See ``UserTable.check``."""

        def blocked(user: str, channel: str) -> None:
            self._carry_out(Order("block", user=user, channel=channel))

        await self._blocks.check(blocked)
        await self._ordered.check(lambda user, channel: None)

    async def stop(self) -> None:
        await end_tasks(tuple(self._tasks))
        self._lines.clear()
        self._closing.clear()
        self._blocks.doubt()
        self._ordered.doubt()

    # Giving orders

    async def subscribe(
        self, name: str, user: str, client: str, options: Options, position: Callable[[], Awaitable[tuple[int, str]]]
    ) -> None:
        order = self._order("subscribe", user, client, name)
        rules = self._rooms.rules.of(order.channel)
        if rules.subscribe == "nobody":
            raise RefusedError('permission denied: the stream has subscribe = "nobody"')
        if user and rules.owner(order.channel) not in (None, user):
            raise RefusedError("permission denied: this is the personal channel of another user")
        if self._blocks.get(user, order.channel):
            raise RefusedError("permission denied: the user is blocked in this channel; unblock the user first")
        info, data = as_json(options.info), as_json(options.data)
        if len(info) > _MAX_INFO or len(data) > self._limits.max_data:
            text = f"info may have {_MAX_INFO} bytes, and data {self._limits.max_data} (the limit max_data)"
            raise RefusedError(text, ErrorCode.LIMIT_EXCEEDED)
        if options.expires:
            _check_future(options.expires)
        kept = Options(msgspec.json.decode(info), expires=options.expires)
        offset, epoch = await position()
        order = msgspec.structs.replace(
            order, name=name, info=kept.info, data="" if options.data is None else data.decode(), expires=kept.expires,
            offset=offset, epoch=epoch,
        )  # fmt: skip
        until = min(time.time() + _DAY, options.expires or math.inf)
        store = functools.partial(self._ordered.put, value=msgspec.json.encode(kept), until=until)
        await self._give(order, store if user else self._registry.announce)

    async def unsubscribe(self, name: str, user: str, client: str) -> None:
        order = self._order("unsubscribe", user, client, name)
        await self._give(order, self._ordered.remove if user else self._registry.announce)

    async def disconnect(self, user: str, client: str, code: int, reason: str, keep: Collection[str]) -> None:
        if isinstance(keep, str):
            raise ValueError(f"keep must be a list: keep=[{keep!r}]")
        if keep:
            # Not as a Disconnect: a hub of an earlier release would close these clients too.
            order = self._order("disconnect", user, client)
            await self._registry.announce(msgspec.structs.replace(order, code=code, reason=reason, keep=tuple(keep)))
        else:
            await self._registry.announce(Disconnect(user or None, client or None, code, reason))

    async def refresh(self, user: str, client: str, expires: float) -> None:
        order = self._order("refresh", user, client)
        if expires:
            _check_future(expires)
        await self._give(msgspec.structs.replace(order, expires=expires), self._registry.announce)

    async def block(self, user: str, name: str | None, until: float | None) -> None:
        until = time.time() + _DAY if until is None else until
        _check_future(until)

        async def store(order: Order) -> None:
            if not await self._blocks.put(order, b"1", until):
                text = f"there are {MAX_RECORDS} blocks already; let blocks end sooner"
                raise RefusedError(text, ErrorCode.LIMIT_EXCEEDED)
            if name is None:
                # For hubs of earlier releases.
                await self._registry.announce(Disconnect(user, None, CloseCode.FORCE_DISCONNECT.value, _BLOCKED))

        await self._give(self._order("block", user, None, name), store)

    async def unblock(self, user: str, name: str | None) -> None:
        await self._give(self._order("unblock", user, None, name), self._blocks.remove)

    def _order(self, action: str, user: str, client: str | None, name: str | None = None) -> Order:
        if not user and not client:
            raise ValueError("name a user" if client is None else "name a user or a client")
        for what, value in (("user", user), ("client", client or "")):
            if not isinstance(value, str) or len(value) > _MAX_NAME:
                raise ValueError(f"the {what} must be a string of at most {_MAX_NAME} characters")
        channel = ""
        if name is not None:
            self._rooms.shard_of(channel := self._rooms.rules.channel(name))
        return Order(action, secrets.token_hex(8), user, client or "", channel)

    async def _give(self, order: Order, announce: Callable[[Order], Awaitable[object]]) -> None:
        """So with one hub, what the caller does next comes after the order."""
        loop = asyncio.get_running_loop()
        heard = self._own[order.id] = loop.create_future()
        try:
            await announce(order)
            deadline = loop.time() + _OWN_WAIT
            await asyncio.wait((heard,), timeout=_OWN_WAIT)
            if heard.done() and heard.result():
                await asyncio.wait(heard.result(), timeout=deadline - loop.time())
        finally:
            del self._own[order.id]

    # Carrying them out

    def heard(self, orders: Sequence[Order | Disconnect]) -> None:
        for order in orders:
            if isinstance(order, Disconnect):
                self._carry_out(
                    Order("disconnect", "", order.user or "", order.client or "", code=order.code, reason=order.reason)
                )
                continue
            for table in (self._blocks, self._ordered):
                if order.change is not None and order.change.table == table.name:
                    table.heard(order.change)
            tasks = self._carry_out(order)
            if (own := self._own.get(order.id)) is not None and not own.done():
                own.set_result(tasks)

    def _carry_out(self, order: Order) -> list[asyncio.Task[None]]:
        """Returns the tasks that finish it. An action of a later release is ignored."""
        tasks: list[asyncio.Task[None] | None] = []
        if order.action == "unsubscribe":
            self._membership.ask_again(order.channel, order.user, order.client)
        for client in self._concerned(order):
            if order.action == "block":
                _silence(client, order.channel)
            if order.action == "disconnect":
                tasks.append(self._close(client, order.code, order.reason))
            elif order.action == "block" and not order.channel:
                tasks.append(self._close(client, CloseCode.FORCE_DISCONNECT, _BLOCKED))
            elif order.action in ("subscribe", "unsubscribe", "block"):
                tasks.append(self._line_up(client, order))
            elif order.action == "refresh":
                client.grant = dataclasses.replace(client.grant, expires=order.expires or math.inf)
        return [task for task in tasks if task is not None]

    def _concerned(self, order: Order) -> list[Client]:
        by_user = self._subscriptions.by_user
        if order.client:
            found = [self._clients[order.client]] if order.client in self._clients else []
        elif order.action in ("subscribe", "refresh"):
            found = list(by_user.get(order.user, ()))
        else:
            found = [*by_user.get(order.user, ()), *self._membership.anonymous_clients_of(order.user)]
        return [
            client
            for client in found
            if client.id not in order.keep and (not order.user or order.user in _users(client))
        ]

    def _close(self, client: Client, code: int, reason: str) -> asyncio.Task[None] | None:
        async def close() -> None:
            try:
                await self._send_last_events(client, None)
            finally:
                del self._closing[client]
                client.close(code, reason)

        if client not in self._closing:
            if not client.members and client not in self._subscriptions.connecting:
                client.close(code, reason)
                return None
            # Its inputs end at once.
            client.dismissed = True
            self._closing[client] = self._spawn(close())
        return self._closing[client]

    def _line_up(self, client: Client, order: Order) -> asyncio.Task[None] | None:
        lines, member = self._lines.get(client, {}), client.members.get(order.channel)
        if (line := lines.get(order.channel)) is not None:
            leaving = [each for each in line.waiting if each.action != "subscribe"]
            line.waiting[:] = [*leaving, order] if order.action == "subscribe" else [order]
            return line.task
        if client not in self._subscriptions.connecting and not (
            client.connected if order.action == "subscribe" else member
        ):
            return None
        if order.action == "subscribe" and len(lines) >= self._limits.subscriptions:
            self._observe(HubRefused("limit_exceeded"))
            return None
        line = self._lines.setdefault(client, {})[order.channel] = _Line(
            [order], self._spawn(self._work(client, order.channel))
        )
        return line.task

    async def _work(self, client: Client, channel: str) -> None:
        lines = self._lines[client]
        try:
            while lines[channel].waiting:
                order = lines[channel].waiting.pop(0)
                if order.action == "subscribe":
                    await self._subscribe(client, order)
                    continue
                try:
                    await self._send_last_events(client, channel)
                finally:
                    if (member := client.members.get(channel)) is not None:
                        member.unsubscribe(_BLOCKED if order.action == "block" else "")
        finally:
            del lines[channel]
            if not lines:
                del self._lines[client]

    async def _subscribe(self, client: Client, order: Order) -> None:
        if (connected := self._subscriptions.connecting.get(client)) is not None:
            await connected.wait()
        if client.connected and (not order.user or order.user == client.user):
            options = Options(order.info, order.data.encode() or None, order.expires)
            # This hub may have another default stream.
            name = order.name if self._rooms.rules.channel(order.name) == order.channel else order.channel
            await self._subscriptions.add(client, name, options, order.offset, order.epoch)

    async def _send_last_events(self, client: Client, channel: str | None) -> None:
        if (connected := self._subscriptions.connecting.get(client)) is not None:
            await connected.wait()
        members = [member for member in client.members.values() if channel in (None, member.channel)]
        await send_last_events(self._rooms, client, members, self._limits.kick_wait)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name="zzol-relay-hub-order")
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.error("an order failed", exc_info=error)
            self._observe(HubRefused("internal"))


def _users(client: Client) -> Collection[str]:
    """Only an anonymous client can have subscriptions of other users."""
    return (client.user,) if client.user else {member.user for member in client.members.values()}


def _silence(client: Client, channel: str) -> None:
    """In this channel, or in all. That includes the publications which wait for the backend."""
    for member in client.members.values():
        if channel in ("", member.channel):
            member.rules = _without_publishing(member.rules)


@functools.cache
def _without_publishing(rules: Rules) -> Rules:
    """Checking new rules takes long."""
    return dataclasses.replace(rules, publish="nobody")


def _check_future(moment: float) -> None:
    if isinstance(moment, bool) or not isinstance(moment, int | float) or not time.time() < moment <= _LATEST:
        raise ValueError(f"{moment!r} is not a time in the future, in seconds (not milliseconds) since 1970")
