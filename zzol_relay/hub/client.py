"""A connected client, and its membership in a channel. Your callbacks get these.

"Latest only" messages are conflated: a lagging client gets only the newest of each *kind* (conflation key).
Unsent bytes wait in three places: the client's *backlog*, where they are conflated; the connection's buffer; and
*downstream*, in the web server and the kernel. ``lag_bytes`` counts the last two, and ``max_buffered`` the first two.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import math
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from threading import get_ident
from typing import Any

from zzol_relay.base.background.loop_calls import OwnerLoop, require_loop
from zzol_relay.base.early.lazy_adapters import with_old_names
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.log import get_logger
from zzol_relay.hub.auth.tokens import Grant
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.refusals import SILENT, Closing
from zzol_relay.hub.rooms.publication import Publication, publication_in, pushes
from zzol_relay.hub.rooms.repairs import State, news
from zzol_relay.hub.rules import Rules
from zzol_relay.hub.scheduler import DISCONNECT_COST_BYTES, HubScheduler
from zzol_relay.hub.wire.codes import CloseCode, UnsubscribeCode, check_close_code, try_again
from zzol_relay.hub.wire.connection import Connection, Frames, join_frames, unsent_downstream
from zzol_relay.hub.wire.protocol import Codec, Reply

_log = get_logger("zzol_relay.hub")

_BACKLOG_INTERVAL_SECONDS = 0.02
_MIN_BACKOFF_SECONDS = 0.001
_MAX_JOINED_BYTES = 64 * 1024
"""Copying more bytes than this into one write costs more than it saves."""
_ANONYMOUS = Grant("")
_NO_HEADERS: Mapping[str, str] = {}
_NO_RULES = Rules()

Identify = Callable[["Client"], Awaitable[Grant]]


@with_old_names  # compat
class Client:
    """One connection.

    Attributes:
        id (str): Unique among all servers.
        members (dict[str, Member]): Its subscriptions, by channel.
        state (Any): Keep here whatever you like.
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
        # The headers and metadata that are sent with its calls to the backend.
        self.passed_headers = _NO_HEADERS
        self.backend_meta = b""
        self.connected = False
        # The close code and reason to use when handshake_timeout expires. None while its connect runs.
        self.closing_if_late: Closing | None = SILENT
        self.closed_with: int | None = None
        # Whether it has published since its last history request.
        self.has_published = False
        # The server has closed it, perhaps after it had left. Its remaining messages are ignored.
        self.dismissed = False
        # When the last ping was sent, or else when the connection was opened.
        self.pinged_at = time.monotonic()
        self.owes_pong_since: float | None = None
        # After pong number 3, the client has all that was sent before ping number 3.
        self.pings = 0
        self.pongs = 0
        # Unix time, because other hubs compare it with theirs.
        self.opened_at = time.time()
        self._limits = limits
        self._loop = OwnerLoop()
        # The hot paths compare the thread first, which costs less than looking up the running loop.
        self._thread = get_ident()
        self._backlog: _Backlog | None = None
        self._scheduler = scheduler
        self._queued: list[Frames] = []
        self._queued_bytes = 0
        self._flush_is_due = False
        self._has_scheduled_flush = False
        self._backpressure_lock: asyncio.Lock | None = None
        # A single message above this size, such as the presence of a full room, is allowed on top of max_buffered.
        self._large_message_bytes = limits.max_buffered // 2
        self._max_unsent_bytes = limits.max_buffered
        # Allowed on top of that: the largest backlog that was held although the connection could have taken it.
        self._held_early_bytes = 0
        # The lag as last measured, plus all that was written since. It saves most measurements.
        self._max_lag_bytes = 0

    @property
    def user(self) -> str:
        """The user of the connection's token; '' for an anonymous client."""
        return self.grant.user

    @property
    def info(self) -> Any:
        """The ``info`` of the connection's token."""
        return self.grant.info

    @property
    def sender(self) -> ClientInfo:
        """Who it is, for ``Event.sender``."""
        return ClientInfo(self.id, self.user, self.info)

    @property
    def closed(self) -> bool:
        """Whether the client gets no further message."""
        return self.closed_with is not None or self.connection.closed

    @property
    def unsent(self) -> int:
        """The bytes that wait for the client to read."""
        if self._backlog is None:
            return self.connection.buffered
        return self._buffered_bytes() + unsent_downstream(self.connection)

    def _buffered_bytes(self) -> int:
        return self.connection.buffered + (0 if self._backlog is None else self._backlog.size)

    def disconnect(self, code: int = CloseCode.FORCE_DISCONNECT, reason: str = "") -> None:
        """Close the connection. By default the client does not reconnect.

        Args:
            code: From 3000 to 4999. ``CloseCode`` explains the codes.
            reason: A text for the client, of up to 123 bytes.

        Raises:
            ValueError: The code is out of range, or the reason is too long.
        """
        check_close_code(code, reason)
        self.close(code, reason)

    def close(self, code: int, reason: str, *, abort: bool = False) -> None:
        if self._loop.hand_over(functools.partial(self.close, code, reason, abort=abort)):
            # The caller sees ``closed`` at once, as on the loop.
            if not self.closed:
                self.closed_with = code
            return
        if not abort:
            self.flush()
            send_backlog(self)
        if not self.closed:
            self.closed_with = code
        self.dismissed = True
        self._backlog = None
        self._queued = []
        self._queued_bytes = 0
        try:
            # Without a reason, centrifuge-js ignores the code and always reconnects.
            end = self.connection.abort if abort else self.connection.close
            end(int(code), reason or "disconnected")
        except Exception:
            # A broken connection must not stop the caller, who serves others too.
            _log.warning("closing a connection failed", exc_info=True)

    def reply(self, reply: Reply) -> None:
        self.write(Frames((self.codec.encode(reply),), self.codec.binary))

    def ping(self) -> int:
        """Send a ping after all that was written. Returns its number."""
        require_loop("client.ping()")
        self.reply({})
        self.pings += 1
        return self.pings

    def note_pong(self) -> None:
        self.pongs += 1
        self.owes_pong_since = None

    def acknowledge(self, reply: Reply) -> None:
        """Acknowledge a publish after a short delay, so that the reply can share a system call with the event."""
        if get_ident() != self._thread and self._loop.hand_over(self.acknowledge, reply):
            return
        frames = Frames((self.codec.encode(reply),), self.codec.binary)
        # A pending flush would include the reply, but the scheduled flush of a big room may come too late.
        if not self._queued or self._has_scheduled_flush:
            self._scheduler.shortly(self.flush)
        self._queued.append(frames)
        self._queued_bytes += len(frames.wire)

    async def wait_for_turn(self, channel: str, size: int = 0) -> None:
        """Wait until a reply of about this size may be written. The reply must follow without another ``await``.

        This is backpressure: the replies for many channels together would get the client closed as too slow, so they
        wait until it has read the earlier ones. Raises a temporary ``RefusedError`` after a timeout.
        """
        await self._scheduler.take(channel, size)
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
        """Write at the end of this loop iteration, batched with the client's other messages."""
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
        """Write when the scheduler serves the channel, or with any earlier flush, so that the order is kept."""
        if get_ident() != self._thread and self._loop.hand_over(self.write_in_turn, channel, frames):
            return
        if self._queued_bytes > self._large_message_bytes:
            self.flush()
        # One scheduled flush is enough, even if another write has emptied the queue since.
        # More would pile up in a busy room.
        if not self._queued and not self._has_scheduled_flush:
            self._scheduler.call(channel, self._scheduled_flush)
            self._has_scheduled_flush = True
        self._queued.append(frames)
        self._queued_bytes += len(frames.wire)

    def _scheduled_flush(self) -> int:
        self._has_scheduled_flush = False
        return self.flush()

    def flush(self) -> int:
        """Write what is queued now. Returns its size."""
        if get_ident() != self._thread and self._loop.hand_over(self.flush):
            return 0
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
        # This never waits. A client that cannot keep up is closed, and recovers: leaving messages out would be a loss.
        connection = self.connection
        limits = self._limits
        try:
            if self._backlog is not None:
                self._release_before_burst(self._backlog, frames)
            buffered = connection.buffered
            size = len(frames.wire)
            must_hold = self._backlog is not None or (frames.kinds and self._is_lagging())
            if not buffered and not must_hold and size <= self._large_message_bytes:
                self._max_lag_bytes += size
                connection.write(frames)
                return
            if self._backlog is None and buffered <= self._large_message_bytes:
                self._max_unsent_bytes = limits.max_buffered
            too_slow = buffered > self._max_unsent_bytes + self._held_early_bytes
            if size > self._large_message_bytes:
                # With max_buffered = 1 MiB, a message of 3 MiB lets 4 MiB wait, until at most half a MiB is left.
                largest = max(map(len, frames.messages))
                if largest > self._large_message_bytes:
                    self._max_unsent_bytes = max(self._max_unsent_bytes, limits.max_buffered + largest)
            if must_hold:
                self._add_to_backlog(frames)
            elif too_slow:
                self.close(CloseCode.SLOW, "too slow", abort=True)
            else:
                self._max_lag_bytes += size
                connection.write(frames)
        except Exception:
            _log.warning("writing to a connection failed", exc_info=True)
            self.close(CloseCode.WRITE_ERROR, "write failed", abort=True)

    def _is_buffer_lagging(self) -> bool:
        return self.connection.buffered > self._limits.lag_bytes

    def _is_lagging(self) -> bool:
        if self._is_buffer_lagging():
            return True
        if self._max_lag_bytes > self._limits.lag_bytes:
            self._max_lag_bytes = self.connection.buffered + unsent_downstream(self.connection)
        return self._max_lag_bytes > self._limits.lag_bytes

    def _is_burst(self, backlog: _Backlog, growth: int = 0) -> bool:
        """Whether the backlog is so large that it needs the space downstream. To hold it could close the client."""
        return backlog.size + growth > self._limits.max_buffered // 4

    def _release_before_burst(self, backlog: _Backlog, frames: Frames) -> None:
        """Write the backlog without the frames that would make it a burst, so that those can still be conflated."""
        replaced = sum(len(backlog.messages.get(kind, b"")) for kind in set(frames.kinds.values()))
        growth = len(frames.wire) - replaced
        if self._is_burst(backlog, growth) and not self._is_buffer_lagging():
            self._release_backlog(backlog)

    def _add_to_backlog(self, frames: Frames) -> None:
        if self._backlog is None:
            self._backlog = _Backlog(self._send_backlog_later())
        backlog = self._backlog
        backlog.add(frames)
        if self._is_buffer_lagging():
            if self._buffered_bytes() > self._max_unsent_bytes + self._held_early_bytes:
                self.close(CloseCode.SLOW, "too slow", abort=True)
        elif self._is_burst(backlog):
            self._release_backlog(backlog)
        else:
            self._held_early_bytes = max(self._held_early_bytes, backlog.size)

    def _send_backlog_later(self) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(_BACKLOG_INTERVAL_SECONDS, self._send_backlog)

    def _send_backlog(self) -> None:
        backlog = self._backlog
        if backlog is None or self.closed:
            return
        must_hold = self._is_buffer_lagging() if self._is_burst(backlog) else self._is_lagging()
        if must_hold:
            backlog.timer = self._send_backlog_later()
        else:
            self._release_backlog(backlog)

    def _release_backlog(self, backlog: _Backlog) -> None:
        backlog.timer.cancel()
        self._backlog = None
        self._send(Frames(tuple(backlog.messages.values()), self.codec.binary))


def send_backlog(client: Client) -> None:
    """Write what was held back for a client, if its connection's buffer has space. As a method this would be public."""
    # The buffer may have just taken the previous backlog.
    max_buffered = client._limits.lag_bytes + client._held_early_bytes
    if client._backlog is not None and client.connection.buffered <= max_buffered:
        client._release_backlog(client._backlog)


async def wait_to_leave(client: Client) -> None:
    """Spread a mass disconnect over several loop iterations. As a method this would be public."""
    await client._scheduler.take("", DISCONNECT_COST_BYTES)


class _Backlog:
    """The messages for a client that lags, in order. A "latest only" message removes the older one of its kind."""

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
    """A client in a channel, or one that asks to enter it.

    Attributes:
        client (Client): Its connection.
        channel (str): The channel, with its stream.
        channel_name (str): What the client calls the channel. In the default stream, it may leave the stream out.
        granted (bool): Whether a token allows the channel.
        data (Any): What the client sent with its subscription.
        by_server (bool): Whether the server has made the subscription. Then ``granted`` is true.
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
        # The encoding (codec and channel name). Members of a room with the same form share the encoded bytes.
        self.form = 2 * (self.channel_name != channel) + client.codec.binary
        self.data = data
        self.by_server = False
        self.granted = grant is not None or client.grant.allows(channel) or self._is_own_channel(client.user)
        self.grant = grant
        # The expiry and the info that the backend or a directive has set. No token overrides them.
        self.terms: Grant | None = None
        self.wants_join_leave = rules.joins == "always" or (rules.joins == "asked" and wants_join_leave)
        # Outbox events up to this sequence are in the client's snapshot.
        self.snapshot_sequence = 0
        # The ``time.monotonic()`` at which it has entered the room.
        self.joined_at = math.inf
        # The offset from which the client resumes an earlier subscription; infinite for a new one.
        self.goes_on_from = math.inf
        self._state = State.OWN
        self.ended = False
        self._on_end = on_end

    @property
    def key(self) -> str:
        """``ABCD`` for the channel ``room:ABCD``."""
        return self.channel.partition(":")[2]

    @property
    def user(self) -> str:
        """The client's user. An anonymous client has that of its subscription's token."""
        return (self.grant or self.client.grant).user

    @property
    def info(self) -> Any:
        """The ``info`` of the subscription's token, or else that of the connection's."""
        if self.grant is None or self.grant.info is None:
            return self.client.info
        return self.grant.info

    @property
    def sender(self) -> ClientInfo:
        """Who it is, for ``Event.sender``."""
        return ClientInfo(self.client.id, self.user, self.client.info, self.grant and self.grant.info)

    @property
    def subscribed(self) -> bool:
        """Whether it gets the channel's publications now."""
        return self.client.members.get(self.channel) is self

    @property
    def revoked(self) -> bool:
        """Whether the connection's token allowed the channel, and its new token does not."""
        if not self.granted or self.grant is not None:
            return False
        return not self.client.grant.allows(self.channel) and not self._is_own_channel(self.user)

    def _is_own_channel(self, user: str) -> bool:
        return bool(user) and self.rules.owner(self.channel) == user

    def send(self, data: Any) -> None:
        """Send a publication to this member alone. It has no offset, and is never recovered."""
        if self.subscribed:
            self._write(pushes_for(self, (publication_in(self.rules, data),)))

    def _write(self, frames: Frames) -> None:
        client = self.client
        if get_ident() != client._thread and client._loop.hand_over(self._write, frames):
            return
        # It may have left while the call waited for the loop.
        if self.subscribed:
            client.write(frames)

    def unsubscribe(self, reason: str = "", *, code: int = UnsubscribeCode.BY_SERVER) -> None:
        """Remove it from the channel. Its connection stays, and it does not subscribe again by itself.

        Args:
            reason: A text for the client.
            code: The code that the client sees, by default 2000. See docs/reference/client-protocol.md.
        """
        if self.client._loop.hand_over(functools.partial(self.unsubscribe, reason, code=code)):
            return
        if self.subscribed and self.by_server and code == UnsubscribeCode.SUBSCRIBE_AGAIN:
            # Only a new connection makes a client ask again for such a subscription.
            self.client.close(CloseCode.INSUFFICIENT_STATE, "insufficient state")
        elif self.subscribed:
            # With Protobuf, centrifuge-python before 0.7 stops reading if the reason is empty.
            reason = reason or "server unsubscribe"
            push = {"channel": self.channel_name, "unsubscribe": {"code": int(code), "reason": reason}}
            self.client.reply({"push": push})
        self.end()

    def take_grant(self, grant: Grant | None) -> None:
        terms = self.terms
        if terms is not None:
            grant = grant or terms
            info = grant.info if terms.info is None else terms.info
            grant = dataclasses.replace(grant, expires=min(grant.expires, terms.expires), info=info)
        self.grant = grant

    def begin(self, state: State, sequence: int) -> None:
        self._state = state
        self.snapshot_sequence = sequence

    def news(self, publications: Sequence[Publication]) -> list[Publication] | None:
        # Leaves out the publications that the client's snapshot already includes.
        return news(publications, self._state, self.snapshot_sequence)

    def end(self) -> None:
        if not self.ended and not self.client._loop.hand_over(self.end):
            self.ended = True
            self._on_end(self)


def pushes_for(member: Member, publications: Sequence[Publication]) -> Frames:
    """Encode publications for one member, with its user's private data. As a method this would be public."""
    return pushes(member.client.codec, member.channel_name, publications, member.user)
