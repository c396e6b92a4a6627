"""The objects passed to callbacks: ``Client`` for a connection, and ``Member`` for its subscription to a channel.

"Latest only" messages are conflated: a lagging client receives only the newest message of each *kind* (conflation key).

Unsent bytes can be in three places:

1. The client's *backlog*, where messages can still be conflated.
2. The connection's buffer.
3. *Downstream*, in the web server and the kernel.

``Limits.max_buffered`` applies to the first two, and ``Limits.lag_bytes`` to the last two.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import math
import time
import weakref
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from contextvars import ContextVar
from threading import get_ident
from typing import Any

from zzol_relay.base.background.loop_calls import OwnerLoop, require_loop
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.log import get_logger
from zzol_relay.hub.auth.tokens import Grant
from zzol_relay.hub.commands.refusals import HANDSHAKE_TIMED_OUT, Closing
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.rooms.positions import checked_start_offset
from zzol_relay.hub.rooms.publication import Publication, publication_in, pushes
from zzol_relay.hub.rooms.repairs import StateOrigin, filter_unseen
from zzol_relay.hub.rules import Rules
from zzol_relay.hub.scheduler import DISCONNECT_COST_BYTES, HubScheduler
from zzol_relay.hub.wire.codes import CloseCode, UnsubscribeCode, check_close_code, try_again
from zzol_relay.hub.wire.connection import Connection, Frames, join_frames, unsent_downstream
from zzol_relay.hub.wire.protocol import Codec, Reply

_log = get_logger("zzol_relay.hub")

_BACKLOG_INTERVAL_SECONDS = 0.02
_MIN_BACKOFF_SECONDS = 0.001
_MAX_JOINED_BYTES = 64 * 1024
"""Above this size, copying messages into a single write costs more than the system calls it saves."""
_ANONYMOUS = Grant("")
_NO_HEADERS: Mapping[str, str] = {}
_NO_RULES = Rules()

Identify = Callable[["Client"], Awaitable[Grant]]

current_command: ContextVar[weakref.ref[asyncio.Task[Any]] | None] = ContextVar("zzol_relay_command", default=None)
"""The task of the command that runs this code, or that started its task. Weak, because a task owns its context."""


class Client:
    """A connection to the hub.

    Attributes:
        id (str): The connection's ID, which is unique across all servers.
        members (dict[str, Member]): The client's subscriptions, keyed by channel.
        state (Any): A place for your application's own per-connection data.
        transport (str): ``websocket``, ``http_stream``, ``sse`` or ``events``.
    """

    def __init__(self, id: str, connection: Connection, codec: Codec, limits: Limits, scheduler: HubScheduler) -> None:
        self.id = id
        self.state: Any = None
        self.members: dict[str, Member] = {}
        self.connection = connection
        self.codec = codec
        self.transport = "websocket"
        self.grant = _ANONYMOUS
        self.identify: Identify | None = None
        # The headers and metadata to include in backend calls for this client.
        self.passed_headers = _NO_HEADERS
        self.backend_meta = b""
        self.connected = False
        # The close code and reason to use when handshake_timeout expires. None while a connect command is running.
        self.handshake_timeout_closing: Closing | None = HANDSHAKE_TIMED_OUT
        self.closed_with: int | None = None
        # Whether the client has published since its last history request. This covers channels that it isn't in.
        self.has_published = False
        # Set once the server decides to close the connection, even if the client has already left. Any remaining
        # messages from the client are ignored.
        self.ignore_messages = False
        # When the last keepalive ping was sent. Before the first ping, when the connection was opened.
        self.pinged_at = time.monotonic()
        self.owes_pong_since: float | None = None
        # Pongs double as acknowledgments: pong N proves that the client has everything sent before ping N.
        self.pings = 0
        self.pongs = 0
        # Unix time rather than monotonic time, because it is compared with timestamps from other hubs.
        self.opened_at = time.time()
        # The tasks of the client's running commands, which its session maintains.
        self.command_tasks: Collection[asyncio.Task[None]] = ()
        self._limits = limits
        self._loop = OwnerLoop()
        # Hot paths compare thread IDs first, which is cheaper than looking up the running loop.
        self._thread = get_ident()
        self._backlog: _Backlog | None = None
        self._scheduler = scheduler
        self._queued: list[Frames] = []
        self._queued_bytes = 0
        self._flush_is_due = False
        self._has_scheduled_flush = False
        self._backpressure_lock: asyncio.Lock | None = None
        # One message above this size, such as a full room's presence list, is allowed on top of max_buffered.
        self._large_message_bytes = limits.max_buffered // 2
        self._max_unsent_bytes = limits.max_buffered
        # The size of the largest backlog held back while the connection's buffer had space. This is added to
        # _max_unsent_bytes, so that holding messages back doesn't get the client disconnected sooner.
        self._backlog_allowance = 0
        # An upper bound on the lag: the last measurement plus everything written since. Measuring takes a system call,
        # so it is only done when this bound exceeds lag_bytes.
        self._lag_upper_bound = 0

    @property
    def user(self) -> str:
        """The user ID from the connection token, or an empty string for an anonymous client."""
        return self.grant.user

    @property
    def info(self) -> Any:
        """The ``info`` claim of the connection token."""
        return self.grant.info

    @property
    def sender(self) -> ClientInfo:
        """The client's identity, for use as ``Event.sender``."""
        return ClientInfo(self.id, self.user, self.info)

    @property
    def closed(self) -> bool:
        """Whether the connection is closed or closing, so that no more messages can be sent."""
        return self.closed_with is not None or self.connection.closed

    @property
    def unsent(self) -> int:
        """The number of bytes waiting to be sent to the client."""
        if self._backlog is None:
            return self.connection.buffered
        return self._buffered_bytes() + unsent_downstream(self.connection)

    def _buffered_bytes(self) -> int:
        return self.connection.buffered + (0 if self._backlog is None else self._backlog.size)

    def disconnect(self, code: int = CloseCode.FORCE_DISCONNECT, reason: str = "") -> None:
        """Close the connection. With the default code, the client does not reconnect.

        Args:
            code: The close code, from 3000 to 4999. See ``CloseCode``.
            reason: A message for the client, up to 123 bytes long.

        Raises:
            ValueError: The code is out of range, or the reason is too long.
        """
        check_close_code(code, reason)
        self.close(code, reason)

    def close(self, code: int, reason: str, *, abort: bool = False) -> None:
        if self._loop.hand_over(functools.partial(self.close, code, reason, abort=abort)):
            # Make ``closed`` true immediately for a caller on another thread, as it would be on the event loop.
            if not self.closed:
                self.closed_with = code
            return
        if not abort:
            drop_held_events(self)
            self._flush()
            send_backlog(self)
        if not self.closed:
            self.closed_with = code
        self.ignore_messages = True
        self._backlog = None
        self._queued = []
        self._queued_bytes = 0
        try:
            # Without a reason, centrifuge-js ignores the code and always reconnects.
            end = self.connection.abort if abort else self.connection.close
            end(int(code), reason or "disconnected")
        except Exception:
            # Don't let one broken connection interrupt the caller, which may be serving other clients too.
            _log.warning("closing a connection failed", exc_info=True)

    def reply(self, reply: Reply) -> None:
        self.write(Frames((self.codec.encode(reply),), self.codec.binary))

    def ping(self) -> int:
        """Queue a ping behind everything written so far, and return the ping's number.

        :meta private:
        """
        require_loop("client.ping()")
        self.reply({})
        self.pings += 1
        return self.pings

    def note_pong(self) -> None:
        self.pongs += 1
        self.owes_pong_since = None

    def acknowledge(self, reply: Reply) -> None:
        """Acknowledge a publish after a short delay, so that the reply can share a system call with the event.

        :meta private:
        """
        if get_ident() != self._thread and self._loop.hand_over(self.acknowledge, reply):
            return
        frames = Frames((self.codec.encode(reply),), self.codec.binary)
        # A pending flush would include the reply, but don't rely on a large room's scheduled flush, which may be late.
        if not self._queued or self._has_scheduled_flush:
            self._scheduler.call_delayed(self.flush)
        self._queued.append(frames)
        self._queued_bytes += len(frames.wire)

    async def wait_for_turn(self, channel: str, size: int = 0) -> None:
        """Wait until a reply of about ``size`` bytes may be written.

        The caller must then write the reply without another ``await``.

        This provides backpressure. Sending the replies for many channels at once could overflow the client's buffer and
        disconnect it, so each reply waits for the client to read earlier ones. If that takes too long, this method
        raises a temporary ``RefusedError``.

        :meta private:
        """
        await self._scheduler.take(channel, size)
        await self._scheduler.stall.wait()
        if self._has_space():
            return
        self._backpressure_lock = self._backpressure_lock or asyncio.Lock()
        try:
            async with asyncio.timeout(self._limits.command_timeout / 2), self._backpressure_lock:
                backoff = _MIN_BACKOFF_SECONDS
                while True:
                    if self._has_space():
                        await self._scheduler.take(channel, size)
                        if self._has_space():
                            return
                    await asyncio.sleep(backoff)
                    backoff = min(2 * backoff, _BACKLOG_INTERVAL_SECONDS)
        except TimeoutError:
            raise try_again("the client has not read the earlier messages yet") from None

    def _has_space(self) -> bool:
        return self._buffered_bytes() + self._queued_bytes <= self._limits.max_buffered // 4

    def write(self, frames: Frames) -> None:
        """Write at the end of this loop iteration, batched with the client's other messages.

        :meta private:
        """
        if get_ident() != self._thread and self._loop.hand_over(self.write, frames):
            return
        if self._queued_bytes > _MAX_JOINED_BYTES:
            self.flush()
        self._queued.append(frames)
        self._queued_bytes += len(frames.wire)
        if not self._flush_is_due:
            self._scheduler.at_end(self.flush)
            self._flush_is_due = True

    def write_in_turn(self, channel: str, frames: Frames) -> None:
        """Write on the channel's turn in the scheduler. Any earlier flush includes the frames, to preserve order.

        :meta private:
        """
        if get_ident() != self._thread and self._loop.hand_over(self.write_in_turn, channel, frames):
            return
        if self._queued_bytes > self._large_message_bytes:
            self.flush()
        # Keep at most one flush scheduled, even if another write has emptied the queue in the meantime. Otherwise
        # scheduled flushes would pile up in a busy room.
        if not self._queued and not self._has_scheduled_flush:
            self._scheduler.call(channel, self._scheduled_flush)
            self._has_scheduled_flush = True
        self._queued.append(frames)
        self._queued_bytes += len(frames.wire)

    def _scheduled_flush(self) -> int:
        self._has_scheduled_flush = False
        return self.flush()

    def flush(self) -> int:
        """Write the queued messages immediately, and return their size in bytes.

        :meta private:
        """
        if get_ident() != self._thread and self._loop.hand_over(self.flush):
            return 0
        if self._queued and self._scheduler.stall.is_holding():
            self._scheduler.stall.flush_later(self.flush)
            return 0
        return self._flush()

    def _flush(self) -> int:
        queued = self._queued
        size = self._queued_bytes
        self._flush_is_due = False
        if not queued:
            return 0
        self._queued = []
        self._queued_bytes = 0
        if len(queued) > 1 and size <= _MAX_JOINED_BYTES:
            queued = [join_frames(queued)]
        for frames in queued:
            self._send(frames)
        return size

    def _send(self, frames: Frames) -> None:
        # Never block or skip messages. Disconnect a client that can't keep up, so that it recovers what it missed.
        connection = self.connection
        limits = self._limits
        try:
            if self._backlog is not None:
                self._release_before_burst(self._backlog, frames)
            buffered = connection.buffered
            size = len(frames.wire)
            must_hold = self._backlog is not None or (frames.kinds and self._is_lagging())
            if not buffered and not must_hold and size <= self._large_message_bytes:
                self._lag_upper_bound += size
                connection.write(frames)
                return
            if self._backlog is None and buffered <= self._large_message_bytes:
                self._max_unsent_bytes = limits.max_buffered
            too_slow = buffered > self._max_unsent_bytes + self._backlog_allowance
            if size > self._large_message_bytes:
                # Raise the limit to fit a large message. With max_buffered = 1 MiB, a 3 MiB message raises it to 4 MiB
                # until the buffer has drained to 0.5 MiB.
                largest = max(map(len, frames.messages))
                if largest > self._large_message_bytes:
                    self._max_unsent_bytes = max(self._max_unsent_bytes, limits.max_buffered + largest)
            if must_hold:
                self._add_to_backlog(frames)
            elif too_slow:
                self.close(CloseCode.SLOW, "too slow", abort=True)
            else:
                self._lag_upper_bound += size
                connection.write(frames)
        except Exception:
            _log.warning("writing to a connection failed", exc_info=True)
            self.close(CloseCode.WRITE_ERROR, "write failed", abort=True)

    def _is_buffer_lagging(self) -> bool:
        return self.connection.buffered > self._limits.lag_bytes

    def _is_lagging(self) -> bool:
        if self._is_buffer_lagging():
            return True
        if self._lag_upper_bound > self._limits.lag_bytes:
            self._lag_upper_bound = self.connection.buffered + unsent_downstream(self.connection)
        return self._lag_upper_bound > self._limits.lag_bytes

    def _is_burst(self, backlog: _Backlog, growth: int = 0) -> bool:
        """Return whether the backlog is so large that holding it could get the client disconnected as too slow.

        Such a *burst* is written whenever the connection's buffer has space, to make use of the downstream buffers.
        """
        return backlog.size + growth > self._limits.max_buffered // 4

    def _release_before_burst(self, backlog: _Backlog, frames: Frames) -> None:
        """Write the backlog now if ``frames`` would make it a burst, so that the new frames can still be conflated."""
        replaced = sum(len(backlog.messages.get(kind, b"")) for kind in set(frames.kinds.values()))
        growth = len(frames.wire) - replaced
        if self._is_burst(backlog, growth) and not self._is_buffer_lagging():
            self._release_backlog(backlog)

    def _add_to_backlog(self, frames: Frames) -> None:
        if self._backlog is None:
            self._backlog = _Backlog(self._schedule_backlog_retry())
        backlog = self._backlog
        backlog.add(frames)
        if self._is_buffer_lagging():
            if self._buffered_bytes() > self._max_unsent_bytes + self._backlog_allowance:
                self.close(CloseCode.SLOW, "too slow", abort=True)
        elif self._is_burst(backlog):
            self._release_backlog(backlog)
        else:
            self._backlog_allowance = max(self._backlog_allowance, backlog.size)

    def _schedule_backlog_retry(self) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(_BACKLOG_INTERVAL_SECONDS, self._retry_backlog)

    def _retry_backlog(self) -> None:
        backlog = self._backlog
        if backlog is None or self.closed:
            return
        must_hold = self._is_buffer_lagging() if self._is_burst(backlog) else self._is_lagging()
        if must_hold:
            backlog.timer = self._schedule_backlog_retry()
        else:
            self._release_backlog(backlog)

    def _release_backlog(self, backlog: _Backlog) -> None:
        backlog.timer.cancel()
        self._backlog = None
        self._send(Frames(tuple(backlog.messages.values()), self.codec.binary))


def send_backlog(client: Client) -> None:
    """Write the client's backlog if the connection's buffer has space.

    This is a function rather than a method to keep it out of the public API.
    """
    # Allow extra space, because the previous backlog may have just been written to the buffer.
    max_buffered = client._limits.lag_bytes + client._backlog_allowance
    if client._backlog is not None and client.connection.buffered <= max_buffered:
        client._release_backlog(client._backlog)


def drop_held_events(client: Client, channel_name: str | None = None) -> None:
    """After a stall, drop the events that are being held for one of the client's channels, or for all.

    This is a function rather than a method to keep it out of the public API.
    """
    if client._scheduler.stall.is_holding():
        client._queued = [
            each for each in client._queued if not each.channel or channel_name not in (None, each.channel)
        ]
        client._queued_bytes = sum(len(each.wire) for each in client._queued)


async def wait_to_leave(client: Client) -> None:
    """Wait for a turn to clean up, so that a mass disconnect is spread over several loop iterations.

    This is a function rather than a method to keep it out of the public API.
    """
    await client._scheduler.take("", DISCONNECT_COST_BYTES)


class _Backlog:
    """Messages held for a lagging client, in order. A "latest only" message evicts the older one of its kind."""

    def __init__(self, timer: asyncio.TimerHandle) -> None:
        self.timer = timer
        self.messages: dict[Hashable, bytes] = {}
        self.size = 0

    def add(self, frames: Frames) -> None:
        for index, message in enumerate(frames.messages):
            kind = frames.kinds.get(index, object())
            self.size += len(message) - len(self.messages.pop(kind, b""))
            self.messages[kind] = message


class Member:
    """A client's subscription to a channel, either active or requested.

    Attributes:
        client (Client): The member's connection.
        channel (str): The full channel name, including the stream.
        channel_name (str): The channel name that the client uses, which may omit the default stream.
        granted (bool): Whether a token grants access to the channel, or it is the user's personal channel.
        data (Any): The data that the client sent with its subscription request.
        by_server (bool): Whether this is a server-side subscription. If so, ``granted`` is true.
    """

    def __init__(
        self,
        client: Client,
        channel: str,
        grant: Grant | None,
        data: Any,
        wants_join_leave: bool,
        on_end: Callable[[Member], None],
        rules: Rules = _NO_RULES,
        channel_name: str = "",
    ) -> None:
        self.client = client
        self.channel = channel
        self.channel_name = channel_name or channel
        self.rules = rules
        # The wire format: the codec, plus full or short channel name. Members with the same format share encoded bytes.
        self.wire_format = 2 * (self.channel_name != channel) + client.codec.binary
        self.data = data
        self.by_server = False
        # Whether the server subscribed the client because of its token's channels or subs claim.
        self.by_token = False
        self.granted = grant is not None or client.grant.allows(channel) or self._is_own_channel(client.user)
        self.grant = grant
        # The expiry and info set by the backend or a directive. A token can't extend this expiry or replace this info.
        self.server_grant: Grant | None = None
        # Ends the stored server-side subscription when the application removes this member for good.
        self.on_removed: Callable[[Member], None] | None = None
        self.wants_join_leave = rules.joins == "always" or (rules.joins == "asked" and wants_join_leave)
        # The client's snapshot includes all recorded events up to this sequence number.
        self.snapshot_sequence = 0
        # In a durable room, the entry ID after which ``Hub.subscribe`` has promised direct events, or ''.
        self.direct_after = ""
        # When the member joined the room, in ``time.monotonic()`` seconds.
        self.joined_at = math.inf
        # The offset from which the client resumes an earlier subscription; infinite for a new one.
        self.resume_offset = math.inf
        # Whether the member has published since its last history request in this channel.
        self.has_published = False
        self._state = StateOrigin.OWN
        self._start_offset = 0
        self.ended = False
        self._on_end = on_end

    @property
    def key(self) -> str:
        """The channel's key, such as ``ABCD`` for ``room:ABCD``."""
        return self.channel.partition(":")[2]

    @property
    def user(self) -> str:
        """The user ID. If the client is anonymous, the ID comes from the subscription token."""
        return (self.grant or self.client.grant).user

    @property
    def info(self) -> Any:
        """The ``info`` claim of the subscription token, falling back to the connection token."""
        if self.grant is None or self.grant.info is None:
            return self.client.info
        return self.grant.info

    @property
    def sender(self) -> ClientInfo:
        """The member's identity, for use as ``Event.sender``."""
        return ClientInfo(self.client.id, self.user, self.client.info, self.grant and self.grant.info)

    @property
    def start_offset(self) -> int:
        """The offset at which the user's membership of a durable channel began. Set it in your ``subscribe`` callback.

        For this member, the events up to that offset count as deleted. If it is set several times, the highest applies.
        """
        return self._start_offset

    @start_offset.setter
    def start_offset(self, offset: int) -> None:
        self._start_offset = max(self._start_offset, checked_start_offset(offset))

    @property
    def subscribed(self) -> bool:
        """Whether the member is currently receiving the channel's publications."""
        return self.client.members.get(self.channel) is self

    @property
    def revoked(self) -> bool:
        """Whether access came from the connection token, and the refreshed token no longer grants it."""
        if self.by_token:
            listed = {*self.client.grant.channels, *self.client.grant.subs}
            if self.channel in listed or self.channel_name in listed:
                return False
        elif not self.granted or self.grant is not None:
            return False
        return not self.client.grant.allows(self.channel) and not self._is_own_channel(self.user)

    def _is_own_channel(self, user: str) -> bool:
        return bool(user) and self.rules.owner(self.channel) == user

    def send(self, data: Any) -> None:
        """Send a publication to this member only. It has no offset, so it can't be recovered if missed."""
        if self.subscribed:
            self._write(pushes_for(self, (publication_in(self.rules, data),)))

    def _write(self, frames: Frames) -> None:
        client = self.client
        if get_ident() != client._thread and client._loop.hand_over(self._write, frames):
            return
        # The member may have left while this call was queued for the event loop.
        if self.subscribed:
            client.write(frames)

    def unsubscribe(self, reason: str = "", *, code: int = UnsubscribeCode.BY_SERVER) -> None:
        """Remove the member from the channel, leaving its connection open.

        With the default code, the client does not resubscribe automatically. A subscription from ``Hub.subscribe`` also
        ends, so the user's other connections lose the channel when they next reconnect.

        Args:
            reason: A message for the client.
            code: The unsubscribe code sent to the client, by default 2000. See docs/reference/client-protocol.md.
        """
        if self.client._loop.hand_over(functools.partial(self.unsubscribe, reason, code=code)):
            return
        if self.subscribed and self.by_server and code == UnsubscribeCode.SUBSCRIBE_AGAIN:
            # Clients only renew server-side subscriptions when they connect, so force a reconnect.
            self.client.close(CloseCode.INSUFFICIENT_STATE, "insufficient state")
        elif self.subscribed:
            # With Protobuf, centrifuge-python before 0.7 stops reading if the reason is empty.
            reason = reason or "server unsubscribe"
            push = {"channel": self.channel_name, "unsubscribe": {"code": int(code), "reason": reason}}
            self.client.reply({"push": push})
        if self.on_removed is not None and code == UnsubscribeCode.BY_SERVER:
            self.on_removed(self)
        self.end()

    def take_grant(self, grant: Grant | None) -> None:
        server_grant = self.server_grant
        if server_grant is not None:
            grant = grant or server_grant
            info = grant.info if server_grant.info is None else server_grant.info
            grant = dataclasses.replace(grant, expires=min(grant.expires, server_grant.expires), info=info)
        self.grant = grant

    def begin(self, state: StateOrigin, sequence: int) -> None:
        self._state = state
        self.snapshot_sequence = sequence

    def filter_unseen(self, publications: Sequence[Publication]) -> list[Publication] | None:
        # Filter out publications that the client's snapshot already includes.
        return filter_unseen(publications, self._state, self.snapshot_sequence)

    def end(self) -> None:
        if not self.ended and not self.client._loop.hand_over(self.end):
            self.ended = True
            self._on_end(self)


def pushes_for(member: Member, publications: Sequence[Publication]) -> Frames:
    """Encode publications for one member, including that user's private data.

    This is a function rather than a method to keep it out of the public API.
    """
    return pushes(member.client.codec, member.channel_name, publications, member.user)
