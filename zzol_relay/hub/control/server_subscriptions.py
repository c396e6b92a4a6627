"""Server-side subscriptions, which come from a connection token, a personal channel or ``Hub.subscribe``.

These subscriptions join their rooms in the usual way. However, a single ``connect`` reply carries the results for all
channels, so messages from the first rooms are buffered until the client has joined the last one.

An ``EventSource`` client gets no server-side subscriptions, because its event ID only holds positions for the channels
in its URL. Instead, its URL may list the channels that the server would have subscribed it to on connecting.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import math
import time
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec
from msgspec import Raw

import zzol_relay.hub.private_data.per_user as per_user
from zzol_relay.base.background.tasks import start_task
from zzol_relay.base.background.user_code import run_owned
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import HubRefused, Observer
from zzol_relay.hub.auth.tokens import Grant
from zzol_relay.hub.clients.client import Client, Member, send_backlog
from zzol_relay.hub.clients.membership import Membership
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.redis.user_table import UserTable
from zzol_relay.hub.rooms.positions import BeyondEndError, checked_start_offset
from zzol_relay.hub.rooms.rooms import Rooms
from zzol_relay.hub.rooms.start import DIRECTIVE_FROM_START
from zzol_relay.hub.rules import other_private_fields
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, RefusedError, name_of, try_again
from zzol_relay.hub.wire.connection import Connection, Frames
from zzol_relay.hub.wire.protocol import Reply, Request, as_json

_log = get_logger("zzol_relay.hub")

ConnectContinuation = Callable[[], Awaitable[None]]
"""The continuation of a ``connect`` command that couldn't be answered immediately."""

EVENT_SOURCE = "events"
"""The ``Client.transport`` of ``/connection/events``."""

_MIN_BACKOFF_SECONDS = 0.25
_MAX_BACKOFF_SECONDS = 2.0
_IN_PUSH = ("recoverable", "positioned", "epoch", "offset", "data")


class Options(msgspec.Struct, frozen=True, omit_defaults=True):
    """The options of a server-side subscription.

    ``data`` is sent to the client when it is subscribed. ``expires`` is a Unix time, or 0 for no expiry. ``id`` is the
    ID of the directive that created the subscription; repeated subscribe directives don't change it.
    ``by_directive`` marks the subscriptions from ``Hub.subscribe``, and ``by_token`` those from the connection token's
    claims. Neither is stored.
    """

    info: Any = None
    data: Any = None
    expires: float = 0.0
    id: str = ""
    start_offset: int = 0
    by_directive: bool = False
    by_token: bool = False
    from_start: bool = False
    """Whether the caller asked for offset 0 without an epoch. Not stored."""
    entry: str = ""
    """See ``Directive.entry``. Not stored."""

    @property
    def has_expired(self) -> bool:
        return 0 < self.expires < time.time()


class _TooLargeError(Exception):
    """This channel's ``result`` doesn't fit into the ``connect`` reply."""

    def __init__(self, result: Reply) -> None:
        self.result = result


class _EndedError(RefusedError):
    """The subscription ended while the client was waiting to join, so the client must not receive later events."""

    def __init__(self) -> None:
        super().__init__("the subscription has ended")


class ServerSubscriptions:
    """Creates server-side subscriptions. ``table`` stores those from ``Hub.subscribe``, which survive reconnects."""

    def __init__(
        self, rooms: Rooms, membership: Membership, table: UserTable, limits: Limits, observe: Observer
    ) -> None:
        self.by_user: dict[str, dict[Client, None]] = {}
        """Connected and connecting clients, keyed by user ID."""
        self.connecting: dict[Client, asyncio.Event] = {}
        """Clients that are still joining their initial channels, each with an event that is set when it finishes."""
        self.joining_tasks: set[asyncio.Task[Any] | None] = set()
        """The tasks that are joining a client to a room, and so may run the application's callbacks."""
        self.on_admitted: Callable[[Client], None] = lambda client: None
        """Called for each client as soon as directives can reach it."""
        self.on_removed: Callable[[Member], None] | None = None
        """Called when the application removes a member for good."""
        self._rooms = rooms
        self._rules = rooms.rules
        self._membership = membership
        self._subscription_table = table
        self._limits = limits
        self._observe = observe
        self._renewable: weakref.WeakSet[Member] = weakref.WeakSet()
        self._personal = [stream for stream, rules in rooms.rules.by_stream.items() if rules.personal]

    def connect(
        self, client: Client, grant: Grant, request: Request, send_reply: Callable[[Reply], None]
    ) -> ConnectContinuation | None:
        """Admit a client, and return a continuation if it has channels to join first, or seems to be blocked.

        ``send_reply`` is called with the fields to add to the ``connect`` reply.
        """
        if not self._membership.blocks.are_known:
            raise try_again("the hub has not read the blocks yet, from either the database or Redis; try again")
        if self._membership.blocks.get(grant.user, ""):
            return functools.partial(self._admit_if_unblocked, client, grant, request, send_reply)
        return self._admit(client, grant, request, send_reply)

    async def _admit_if_unblocked(
        self, client: Client, grant: Grant, request: Request, send_reply: Callable[[Reply], None]
    ) -> None:
        await self._membership.blocks.recheck(grant.user, "")
        if self._membership.blocks.get(grant.user, ""):
            client.close(CloseCode.FORCE_DISCONNECT, "blocked")
        elif not client.closed and (continuation := self._admit(client, grant, request, send_reply)):
            await continuation()

    def _admit(
        self, client: Client, grant: Grant, request: Request, send_reply: Callable[[Reply], None]
    ) -> ConnectContinuation | None:
        client.grant = grant
        self.by_user.setdefault(client.user, {})[client] = None
        wanted = self._wanted(client, request)
        if wanted and client.transport == EVENT_SOURCE:
            client.grant = self._allowing(grant, wanted)
        elif wanted:
            self.connecting[client] = asyncio.Event()
            self.on_admitted(client)
            return functools.partial(self._connect, client, wanted, request, send_reply)
        client.connected = True
        send_reply({})
        self.on_admitted(client)
        return None

    def forget(self, client: Client) -> None:
        """Remove a client that has disconnected, or whose ``connect`` has failed."""
        clients = self.by_user.get(client.user, {})
        if client in clients:
            del clients[client]
            if not clients:
                del self.by_user[client.user]
        self._end_connecting(client)

    async def add(
        self,
        client: Client,
        name: str,
        options: Options,
        offset: int = 0,
        epoch: str = "",
        is_withdrawn: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Subscribe a connected client, starting from the given position if possible, unless it gets a snapshot.

        Return False if the attempt timed out and is worth retrying. True doesn't imply that the client was subscribed.
        ``is_withdrawn`` returns whether a later directive has ended the subscription.
        """
        if client.transport == EVENT_SOURCE:
            return True

        def send_reply(result: Reply) -> None:
            if is_withdrawn():
                raise _EndedError
            client.reply(
                {"push": {"channel": name, "subscribe": {key: result[key] for key in _IN_PUSH if key in result}}}
            )

        request = Request(offset=offset, epoch=epoch, flag=DIRECTIVE_FROM_START if options.from_start else 0)
        backoff = _MIN_BACKOFF_SECONDS
        try:
            async with asyncio.timeout(self._limits.command_timeout) as deadline:
                while not client.closed and self._rules.channel(name) not in client.members:
                    if is_withdrawn() or self._has_ended(client, name, options):
                        return True
                    try:
                        await self._enter(client, name, options, request, send_reply)
                    except _EndedError:
                        return True
                    # A TimeoutError here comes from a callback. Our own deadline arrives as a cancellation instead.
                    except (RefusedError, BrokerError, TimeoutError) as error:
                        if isinstance(error, RefusedError) and not error.temporary:
                            self._refused(error)
                            return True
                        if deadline.expired():
                            # The callback has replaced the cancellation with an error of its own.
                            raise TimeoutError from error
                        await asyncio.sleep(backoff)
                        backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)
        except TimeoutError:
            _log.warning("a client could not be subscribed in time", extra={"stream": name.partition(":")[0]})
            self._observe(HubRefused("internal"))
            return False
        return True

    def renew(self, member: Member, expires: float) -> None:
        """Replace the member's expiry if ``Hub.subscribe`` created its subscription. 0 means no expiry."""
        if member in self._renewable and member.grant is not None and member.server_grant is not None:
            member.server_grant = dataclasses.replace(member.server_grant, expires=expires or math.inf)
            member.grant = dataclasses.replace(member.grant, expires=member.server_grant.expires)

    def stored_options(self, user: str, channel: str) -> Options | None:
        """Return the subscription that a directive stored for the user, or None if it is missing or has expired."""
        stored = self._subscription_table.get(user, channel)
        if not stored:
            return None
        options = msgspec.json.decode(stored, type=Options)
        return None if options.has_expired else options

    def start_offset_of(self, member: Member) -> int:
        """Return the highest ``start_offset`` in the client's ``subs`` and the user's stored subscription, or 0.

        These apply however the member has come to the channel.
        """
        offsets = [
            checked_start_offset(given["start_offset"])
            for name, given in member.client.grant.subs.items()
            if given.get("start_offset") is not None and self._rules.channel(name) == member.channel
        ]
        stored = self.stored_options(member.user, member.channel)
        if stored is not None and member.channel.partition(":")[0] in self._rooms.durable:
            offsets.append(stored.start_offset)
        return max(offsets, default=0)

    def _has_ended(self, client: Client, name: str, options: Options) -> bool:
        """Return whether a subscription has expired, or was read from the table and has since been removed."""
        is_from_table = bool(options.id)
        if is_from_table and self.stored_options(client.user, self._rules.channel(name)) is None:
            return True
        return options.has_expired

    def _allowing(self, grant: Grant, names: Iterable[str]) -> Grant:
        channels = [self._rules.channel(name) for name in names]
        # Skip channels without a key, because in ``allow`` they would grant access to the whole stream.
        with_key = [channel for channel in channels if ":" in channel]
        return dataclasses.replace(grant, allow=(*grant.allow, *with_key))

    def _wanted(self, client: Client, request: Request) -> dict[str, Options]:
        """Return the subscriptions to create on connect, keyed by the channel name that the client sees."""
        grant = client.grant
        user = client.user
        wanted: dict[str, Options] = {}
        if user:
            for stream in self._personal:
                # In a short channel name, a colon in the user ID would be mistaken for the stream separator.
                may_omit_stream = stream == self._rules.default_stream and ":" not in user
                name = f"#{user}" if may_omit_stream else f"{stream}:#{user}"
                wanted[name] = Options()
        wanted |= dict.fromkeys(grant.channels, Options(by_token=True))
        for name, given in grant.subs.items():
            wanted[name] = Options(given.get("info"), given.get("data"), by_token=True)
        for name in request.subs or ():
            options = self.stored_options(user, self._rules.channel(name))
            if options is not None:
                wanted.setdefault(name, msgspec.structs.replace(options, by_directive=True))
        return dict(list(wanted.items())[: self._limits.subscriptions])

    async def _connect(
        self, client: Client, wanted: dict[str, Options], request: Request, send_reply: Callable[[Reply], None]
    ) -> None:
        try:
            with _buffering(client) as held:
                async with asyncio.timeout(self._limits.command_timeout):
                    results, overflow = await self._enter_all(client, wanted, request)
                    # Writes that are held after a stall would come before the reply.
                    await self._rooms.scheduler.stall.wait()
        except BaseException:
            for member in tuple(client.members.values()):
                member.end()
            self.forget(client)
            client.grant = Grant("")
            raise
        client.connected = True
        send_reply({"subs": results})
        for frames in held:
            client.write(frames)
        try:
            for name in overflow:
                if name in results:
                    await self._recover(client, name, wanted[name], results[name])
                elif not await self.add(client, name, wanted[name]):
                    raise TimeoutError
        except Exception as error:
            if not isinstance(error, RefusedError | BrokerError | TimeoutError):
                _log.exception("a client could not be subscribed")
            client.close(CloseCode.INSUFFICIENT_STATE, "insufficient state")
        finally:
            self._end_connecting(client)

    async def _enter_all(
        self, client: Client, wanted: dict[str, Options], request: Request
    ) -> tuple[dict[str, Reply], list[str]]:
        """Join the channels concurrently. Return the results for the reply, and the channels that didn't fit in it.

        The caller must join those channels after sending the ``connect`` reply.
        """
        results: dict[str, Reply] = {}
        overflow: list[str] = []
        failures: list[Exception] = []
        space = self._limits.max_buffered // 2

        def send_reply(name: str, result: Reply) -> None:
            nonlocal space
            size = len(client.codec.encode({"subscribe": result}))
            if size > space:
                raise _TooLargeError(result)
            space -= size
            results[name] = result

        async def enter(name: str) -> None:
            since = (request.subs or {}).get(name)
            if since and since.recover:
                subscribe_request = Request(recover=True, offset=since.offset, epoch=since.epoch)
            else:
                subscribe_request = Request()
            try:
                await self._enter(client, name, wanted[name], subscribe_request, functools.partial(send_reply, name))
            except _TooLargeError as large:
                overflow.append(name)
                if large.result["recovered"]:
                    results[name] = large.result | {"publications": []}
            except RefusedError as error:
                if error.temporary:
                    failures.append(error)
                else:
                    # Only skip the channel, because a token may list channels that only other hubs serve.
                    self._refused(error)
            except BeyondEndError as error:
                # A retry would fail too, and keep the client from its other channels.
                _log.error("a client could not be subscribed", extra={"error": str(error)})
                self._observe(HubRefused("internal"))
            except Exception as error:
                failures.append(error)

        # Raise a failure only at the end, so that it doesn't cancel another channel's subscribe callback halfway.
        async with asyncio.TaskGroup() as tasks:
            for name in wanted:
                start_task(enter(name), name="zzol-relay-hub-command", group=tasks)
        if failures:
            raise failures[0]
        return results, overflow

    async def _recover(self, client: Client, name: str, options: Options, sent_reply: Reply) -> None:
        """Push the missed events that did not fit into the reply to ``connect``."""

        def send_reply(result: Reply) -> None:
            if not result["recovered"]:
                raise RefusedError("unrecoverable position", ErrorCode.UNRECOVERABLE_POSITION)
            pushes = [client.codec.encode({"push": {"channel": name, "pub": each}}) for each in result["publications"]]
            client.write(Frames(pushes, client.codec.binary))

        subscribe_request = Request(recover=True, offset=sent_reply["offset"], epoch=sent_reply["epoch"])
        async with asyncio.timeout(self._limits.command_timeout):
            await self._enter(client, name, options, subscribe_request, send_reply)

    async def _enter(
        self, client: Client, name: str, options: Options, request: Request, send_reply: Callable[[Reply], None]
    ) -> None:
        channel = self._rules.channel(name)
        self._rooms.shard_of(channel)
        grant = Grant(client.user, channel, expires=options.expires or math.inf, info=options.info)
        member = Member(
            client=client,
            channel=channel,
            grant=grant,
            data=None,
            wants_join_leave=False,
            on_end=self._membership.leave,
            rules=self._rules.of(channel),
            channel_name=name,
        )
        member.by_server = True
        member.by_token = options.by_token
        member.direct_after = options.entry
        member.start_offset = self.start_offset_of(member)
        if channel.partition(":")[0] in self._rooms.durable:
            member.start_offset = max(member.start_offset, options.start_offset)
        member.server_grant = grant
        member.on_removed = self.on_removed
        if options.by_directive:
            self._renewable.add(member)
        given: Reply = {}
        if options.data is not None:
            others = other_private_fields(member.rules)
            given["data"] = Raw(per_user.view(as_json(options.data), member.rules.per_user, member.user, others))

        def reply_unless_ended(result: Reply) -> None:
            # The member joins right after this call, with no await in between.
            if self._has_ended(client, name, options):
                raise _EndedError
            send_reply(given | result)

        async def enter() -> None:
            task = asyncio.current_task()
            self.joining_tasks.add(task)
            try:
                await self._membership.enter(member, request, reply_unless_ended)
            finally:
                self.joining_tasks.discard(task)

        if self._membership.awaits_callbacks:
            await run_owned(enter)
        else:
            await enter()

    def _refused(self, error: RefusedError) -> None:
        _log.debug("a server-side subscription was refused", extra={"code": error.code})
        self._observe(HubRefused(name_of(ErrorCode, error.code)))

    def _end_connecting(self, client: Client) -> None:
        ended = self.connecting.pop(client, None)
        if ended is not None:
            ended.set()


@contextmanager
def _buffering(client: Client) -> Iterator[Sequence[Frames]]:
    """Collect writes to the client instead of sending them. They still count toward ``Limits.max_buffered``."""
    connection = client.connection
    held = _BufferingConnection(connection)
    client.connection = held
    try:
        yield held.frames
    finally:
        client.flush()
        # Buffering can make the connection look slow, so also collect any backlog that has built up.
        held.buffered = 0
        send_backlog(client)
        client.connection = connection


@dataclasses.dataclass(slots=True)
class _BufferingConnection:
    connection: Connection
    frames: list[Frames] = dataclasses.field(default_factory=list)
    buffered: int = 0

    @property
    def closed(self) -> bool:
        return self.connection.closed

    def write(self, frames: Frames) -> None:
        self.frames.append(frames)
        self.buffered += len(frames.wire)

    def close(self, code: int, reason: str) -> None:
        self.connection.close(code, reason)

    def abort(self, code: int, reason: str) -> None:
        self.connection.abort(code, reason)

    async def read(self, on_message: Callable[[bytes], None]) -> None:
        await self.connection.read(on_message)
