"""The ``Client`` and ``Member`` subclasses that represent an ``attach`` client in the hub."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any, cast

from zzol_relay.compat.hub.codes import old_code
from zzol_relay.compat.hub.connections import OldConnection
from zzol_relay.compat.hub.messages import AttachCodec
from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.limits import Limits
from zzol_relay.hub.rules import Rules
from zzol_relay.hub.scheduler import HubScheduler
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, RefusedError, UnsubscribeCode
from zzol_relay.hub.wire.connection import Frames
from zzol_relay.hub.wire.protocol import Reply

_WHY: dict[int, str] = {
    CloseCode.SLOW: "slow",
    CloseCode.WRITE_ERROR: "failed",
    CloseCode.INSUFFICIENT_STATE: "lost",
    CloseCode.CONNECTION_LIMIT: "replaced",
}
_WIRE_FORMAT = 4
"""A ``Member.wire_format`` value that only ``attach`` members use."""


class _WithOldCodes:
    """Adapts an old connection to the current ``Connection`` interface, translating close codes."""

    def __init__(self, connection: OldConnection) -> None:
        self._connection = connection

    @property
    def buffered(self) -> int:
        return self._connection.buffered

    @property
    def closed(self) -> bool:
        return self._connection.closed

    def write(self, frames: Frames) -> None:
        self._connection.write(frames)

    def close(self, code: int, reason: str) -> None:
        self._connection.close(old_code(code), reason)

    def abort(self, code: int, reason: str) -> None:
        self._connection.abort(old_code(code), reason)


class AttachClient(Client):
    """A client that speaks the ``attach`` protocol.

    ``own`` is the unwrapped connection that the application sees. ``on_close`` is called soon after the hub closes the
    client.
    """

    def __init__(
        self,
        id: str,
        own: OldConnection,
        codec: AttachCodec,
        limits: Limits,
        scheduler: HubScheduler,
        on_close: Callable[[AttachClient], None],
    ) -> None:
        super().__init__(id, cast("Any", _WithOldCodes(own)), cast("Any", codec), limits, scheduler)
        self.own = own
        self.connected = True
        # The protocol has no pings.
        self.pinged_at = math.inf
        self.users = 0
        """The number of ``serve`` and ``attach`` calls in progress for this client."""
        self.why = ""
        """The reason for ``HubDetached``."""
        self.stuck: tuple[int, float] | None = None
        """While data is buffered: the number of bytes sent, and the time at which that number was first observed."""
        self._on_close = on_close

    def close(self, code: int, reason: str, *, abort: bool = False) -> None:
        if not self.closed:
            self.why = self.why or _WHY.get(code, "")
        if self._loop.hand_over(lambda: self.close(code, reason, abort=abort)):
            return
        super().close(code, reason, abort=abort)
        # Defer the callback, because a room may be iterating over its members.
        asyncio.get_running_loop().call_soon(self._on_close, self)

    def reply(self, reply: Reply) -> None:
        """Drop the reply, which this protocol can't express.

        A server-side subscription is refused instead, to keep ``Hub.subscribe`` from adding a member.
        """
        if "subscribe" in reply.get("push", ()):
            raise RefusedError(
                "clients of the attach protocol can't be subscribed from the server", ErrorCode.NOT_AVAILABLE
            )

    def send_now(self, *messages: bytes) -> bool:
        """Write and flush the messages. Return False if the client is closed."""
        self.write(Frames(messages, False))
        self.flush()
        return not self.closed

    def flush_all(self) -> None:
        """Write the queued messages and a lagging client's backlog, which closing the connection would discard."""
        self.flush()
        if self._backlog is not None:
            self._release_backlog(self._backlog)


class AttachMember(Member):
    def __init__(self, client: AttachClient, channel: str, on_end: Callable[[Member], None], rules: Rules) -> None:
        super().__init__(client, channel, None, None, False, on_end, rules)
        self.wire_format = _WIRE_FORMAT
        self.wants_join_leave = False

    def unsubscribe(self, reason: str = "", *, code: int = UnsubscribeCode.BY_SERVER) -> None:
        """End the subscription by closing the connection, because the old protocol has no unsubscribe message."""
        if self.subscribed and code == UnsubscribeCode.SUBSCRIBE_AGAIN:
            self.client.close(CloseCode.INSUFFICIENT_STATE, "the stream lost entries")
        elif self.subscribed:
            self.client.close(CloseCode.FORCE_DISCONNECT, reason.encode()[:123].decode(errors="ignore"))
        self.end()


class OldClient:
    """Connection attributes and methods for ``attach`` clients, since ``hub.clients`` used to hold connections."""

    buffered = property(lambda self: self.connection.buffered)
    sent = property(lambda self: self.own.sent)

    def abort(self: Any, code: int, reason: str) -> None:
        self.close(code, reason, abort=True)

    async def receive(self: Any) -> Any:
        return await self.own.receive()
