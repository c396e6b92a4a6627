"""The sessions of ``http_stream`` and ``sse``: how a command that comes in a request of its own finds its client."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
import re
import secrets
import time
from collections.abc import Iterator

from zzol_relay.base.background.tasks import wait_for_event
from zzol_relay.base.config.settings import Settings
from zzol_relay.hub.client import Client
from zzol_relay.hub.http.connection import ResponseConnection
from zzol_relay.hub.redis.inbox import HubInbox, InboxReply, InboxSender
from zzol_relay.hub.wire.protocol import Reply

_NODE = re.compile(r"[0-9a-f]{16}")
_HEARTBEAT_SECONDS = 0.5
_SLOW_WRITE_SECONDS = 1.0
"""If Redis takes longer for a heartbeat, it holds up the commands from other hubs too."""
_NEXT_SLOW_WRITE_SECONDS = _HEARTBEAT_SECONDS + _SLOW_WRITE_SECONDS
"""Seconds after a heartbeat until the next one can prove slow."""
_RETRY_DELAYS_SECONDS = (0.02, 0.1, 0.4, 0.5, 0.5)
"""Before each further try of a command whose session Redis does not know. The session may be a moment old, or Redis was
emptied. Together they are longer than a heartbeat and the pause after a failed one."""


class Sessions:
    """The HTTP sessions of one hub. A session's id is a bearer secret, so only its digest is kept.

    Call ``start``, and then repeat ``write`` and ``read``.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._connections: dict[str, ResponseConnection] = {}
        self._clients: set[Client] = set()
        self._changed: set[str] = set()
        self._failed_at = -math.inf
        self._writing_since = math.inf
        self._slow_write_ended_at = -math.inf
        self.is_running = False

    def start(self) -> None:
        # Not earlier: a hub that was created before a fork must not share its name with its siblings.
        self._node = secrets.token_hex(8)
        self._inbox = HubInbox(self._settings, self._node)
        self._sender = InboxSender(self._settings)
        self._has_new = asyncio.Event()
        self._has_new.set()
        self.is_running = True

    async def stop(self) -> None:
        if self.is_running:
            self.is_running = False
            self._inbox.close()
            await self._sender.close()

    @contextlib.contextmanager
    def open(self, client: Client, connection: ResponseConnection) -> Iterator[Reply]:
        """Yields what the client needs to send commands, as fields for the reply to its ``connect``."""
        session = secrets.token_urlsafe(24)
        digest = _digest_of(session)
        self._connections[digest] = connection
        self._clients.add(client)
        self._changed.add(digest)
        self._has_new.set()
        try:
            yield {"session": session, "node": self._node}
        finally:
            del self._connections[digest]
            self._clients.remove(client)
            self._changed.add(digest)

    async def deliver(self, node: str, session: str, commands: bytes) -> InboxReply:
        """Give commands to the hub ``node``. Raises ``BrokerError``, but only if that is another hub."""
        digest = _digest_of(session)
        if node == self._node:
            return self._deliver_here(digest, commands)
        if not _NODE.fullmatch(node):
            return InboxReply.NO_HUB
        outcome = await self._sender.send(node, digest, commands)
        for delay in _RETRY_DELAYS_SECONDS:
            if outcome not in (InboxReply.NO_HUB, InboxReply.NO_SESSION):
                break
            await asyncio.sleep(delay)
            if self.is_running:
                outcome = await self._sender.send(node, digest, commands)
        return outcome

    def pong_may_be_lost(self, client: Client, pinged_at: float) -> bool:
        """Whether the client's answer to a ping may have reached another hub, which could not pass it on."""
        return self._failed_at > pinged_at and client in self._clients

    def pong_may_still_come(self, client: Client, pinged_at: float, ping_timeout: float) -> bool:
        """Whether a slow Redis may be delaying the client's pong, within the timeout of the forwarding hub."""
        now = time.monotonic()
        overdue = now - pinged_at - ping_timeout
        if client not in self._clients or overdue > self._sender.timeout:
            return False
        # Redis may respond to us sooner than to the other hub, so the pong's timeout starts again.
        was_slow_lately = now - self._slow_write_ended_at < max(ping_timeout, _NEXT_SLOW_WRITE_SECONDS)
        return was_slow_lately or self._is_write_slow()

    async def write(self) -> None:
        """Wait for a new session or the next heartbeat, and tell Redis."""
        await wait_for_event(self._has_new, _HEARTBEAT_SECONDS)
        self._has_new.clear()
        changed = self._changed
        self._changed = set()
        self._writing_since = time.monotonic()
        try:
            await self._inbox.write(self._connections.keys(), changed)
        except Exception:
            self._failed_at = time.monotonic()
            self._has_new.set()
            raise
        finally:
            if self._is_write_slow():
                self._slow_write_ended_at = time.monotonic()
            self._writing_since = math.inf

    async def read(self) -> None:
        """Wait a moment for commands that have reached other hubs."""
        try:
            found = await self._inbox.read()
        except Exception:
            self._failed_at = time.monotonic()
            raise
        for digest, commands in found:
            self._deliver_here(digest, commands)

    def _is_write_slow(self) -> bool:
        return time.monotonic() - self._writing_since > _SLOW_WRITE_SECONDS

    def _deliver_here(self, digest: str, commands: bytes) -> InboxReply:
        connection = self._connections.get(digest)
        if connection is None:
            return InboxReply.NO_SESSION
        connection.deliver(commands)
        return InboxReply.ACCEPTED


def _digest_of(session: str) -> str:
    return hashlib.blake2b(session.encode(), digest_size=16).hexdigest()
