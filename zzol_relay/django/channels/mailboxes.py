"""Group memberships and receive queues for this process's sockets. Safe to use from any thread or event loop."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
import time
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import msgspec
from channels.exceptions import ChannelFull

from zzol_relay.app.adapters import forward_each, log
from zzol_relay.base.redis.entry import Entry

MAX_QUEUE_BYTES = 32 * 1024 * 1024
"""Queue limit per socket. A full queue closes its socket. A group's queues share a single copy of each message."""
_BYTES_PER_MESSAGE = 64
"""Memory overhead per queued message."""
_EXPIRY_SECONDS = 60.0
"""Idle time after which a mailbox whose task has ended can expire. Channels doesn't report when a socket closes."""
GROUP_EXPIRY_SECONDS = 86_400
"""Idle time after which any mailbox expires, even if its task is alive. Such a task may create one mailbox per job."""
_MAX_UNATTENDED_MESSAGES = 1000
"""Message limit for an idle mailbox without a task. Its reader may be a busy management command, or gone for good."""
_SWEEP_INTERVAL_SECONDS = 10.0


class Send(msgspec.Struct, tag="send", omit_defaults=True):
    """A MessagePack-encoded message for a group or a single socket.

    ``Send`` and ``Discard`` are stored in the outbox and Redis, so their formats must stay compatible.
    """

    message: bytes
    group: str = ""
    channel: str = ""


class Discard(msgspec.Struct, tag="group_discard"):
    """Removes a socket from a group, unless it has rejoined since ``group_discard()`` was called."""

    group: str
    channel: str
    membership: int


_decoder: msgspec.json.Decoder[Send | Discard] = msgspec.json.Decoder(Send | Discard)


@dataclasses.dataclass(slots=True, eq=False)
class _Mailbox:
    name: str
    task: weakref.ref[asyncio.Task[Any]] | None
    used_at: float
    """The time of the last receive or join."""
    is_socket: bool = False
    """Whether ``task`` was alive when the last receive began.

    This tells sockets apart from management commands, which get a new task for each ``async_to_sync()`` call.
    """
    messages: deque[bytes] = dataclasses.field(default_factory=deque)
    size: int = 0
    dropped: int = 0
    """Number of messages dropped while unattended, since the queue was last empty."""
    has_overflowed: bool = False
    waiters: set[asyncio.Future[None]] = dataclasses.field(default_factory=set)
    memberships: dict[str, int] = dataclasses.field(default_factory=dict)

    def put(self, message: bytes) -> None:
        size = len(message) + _BYTES_PER_MESSAGE
        if self.has_overflowed:
            return
        if self.size + size <= MAX_QUEUE_BYTES:
            self.messages.append(message)
            self.size += size
            return
        log.error(
            "a socket's queue is full, so the socket will be closed; its consumer or its client is stuck or too slow",
            extra={"channel_name": self.name, "bytes": self.size},
        )
        self.has_overflowed = True
        self.messages.clear()
        self.size = 0

    def take(self) -> bytes:
        message = self.messages.popleft()
        self.size -= len(message) + _BYTES_PER_MESSAGE
        if self.dropped and not self.messages:
            log.warning(
                "a slow socket has caught up, after some of its messages were dropped",
                extra={"channel_name": self.name, "dropped": self.dropped},
            )
            self.dropped = 0
        return message

    def has_task(self) -> bool:
        task = None if self.task is None else self.task()
        return task is not None and not task.done()

    def is_unattended(self, now: float) -> bool:
        return not self.waiters and not self.has_task() and now - self.used_at > _EXPIRY_SECONDS

    def is_expired(self, now: float) -> bool:
        may_come_back = not self.is_socket and bool(self.memberships)
        if self.is_unattended(now) and not may_come_back:
            return True
        return not self.waiters and now - self.used_at > GROUP_EXPIRY_SECONDS

    def drop_oldest(self) -> None:
        excess = len(self.messages) - _MAX_UNATTENDED_MESSAGES
        if excess <= 0:
            return
        if not self.dropped:
            log.warning(
                "a channel has not been read for a minute, so it loses its oldest messages; receive() more often,"
                " or call group_discard() when you stop listening",
                extra={"channel_name": self.name},
            )
        self.dropped += excess
        for _ in range(excess):
            self.size -= len(self.messages.popleft()) + _BYTES_PER_MESSAGE


class Mailboxes:
    """Holds a mailbox for each channel name, and the members of each group.

    ``is_own`` returns whether a channel name belongs to this process. A message sent to such a name recreates its
    mailbox if it has expired.
    """

    def __init__(self, is_own: Callable[[str], bool] = lambda name: False) -> None:
        self._is_own = is_own
        # Reentrant, because the garbage collector may close an abandoned loop's receive() coroutine at any time.
        self._lock = threading.RLock()
        self._by_name: dict[str, _Mailbox] = {}
        self._groups: dict[str, set[_Mailbox]] = {}
        self._joins = 0
        self._swept_at = time.monotonic()
        self._to_wake: set[asyncio.Future[None]] = set()

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    def open(self, name: str) -> None:
        """Create a mailbox that belongs to the current task."""
        task = asyncio.current_task()
        with self._lock:
            self._mailbox(name).task = None if task is None else weakref.ref(task)

    def join(self, group: str, name: str) -> None:
        with self._lock:
            mailbox = self._mailbox(name)
            mailbox.used_at = time.monotonic()
            self._joins += 1
            mailbox.memberships[group] = self._joins
            self._groups.setdefault(group, set()).add(mailbox)

    def membership(self, group: str, name: str) -> int:
        """Return the number that identifies the socket's latest join to this group, or 0 if it isn't a member."""
        mailbox = self._by_name.get(name)
        return 0 if mailbox is None else mailbox.memberships.get(group, 0)

    async def receive(self, name: str) -> bytes:
        """Wait for the next message. Canceling this call never loses a message.

        Raise ``ChannelFull`` once after an overflow. That ends a Channels consumer, and the server closes its socket.
        """
        while True:
            with self._lock:
                mailbox = self._mailbox(name)
                mailbox.used_at = time.monotonic()
                mailbox.is_socket = mailbox.has_task()
                if mailbox.has_overflowed:
                    mailbox.has_overflowed = False
                    raise ChannelFull(f"the queue of {name} was full, so its messages were dropped")
                if mailbox.messages:
                    return mailbox.take()
                waiter = asyncio.get_running_loop().create_future()
                mailbox.waiters.add(waiter)
            try:
                await waiter
            finally:
                with self._lock:
                    mailbox.used_at = time.monotonic()
                    mailbox.waiters.discard(waiter)

    def forward(self, stream: str, entries: Sequence[Entry]) -> None:
        """Apply the entries of the layer's stream."""
        with self.batch():
            forward_each(entries, _decoder, self.apply, replayable=Send)

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Group ``apply`` calls. When the block ends, wake their receivers with a single call per event loop."""
        yield
        by_loop = defaultdict(list)
        with self._lock:
            for waiter in self._to_wake:
                by_loop[waiter.get_loop()].append(waiter)
            self._to_wake = set()
        for loop, waiters in by_loop.items():
            # The loop may be closed.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(_wake, waiters)

    def apply(self, command: Send | Discard) -> None:
        with self._lock:
            named = self._by_name.get(command.channel)
            if isinstance(command, Send):
                if named is None and command.channel and self._is_own(command.channel):
                    named = self._mailbox(command.channel)
                recipients = self._groups.get(command.group, ()) if named is None else (named,)
                for mailbox in recipients:
                    mailbox.put(command.message)
                    self._to_wake.update(mailbox.waiters)
            elif named is not None and named.memberships.get(command.group) == command.membership:
                self._leave(command.group, named)

    def clear(self) -> None:
        """Drop all messages and groups. Pending ``receive`` calls keep waiting."""
        with self._lock:
            self._groups.clear()
            for mailbox in self._by_name.values():
                mailbox.memberships.clear()
                mailbox.messages.clear()
                mailbox.size = 0
                mailbox.has_overflowed = False

    def sweep(self) -> None:
        """Remove expired mailboxes and trim unattended ones, at most once per ``_SWEEP_INTERVAL_SECONDS``."""
        now = time.monotonic()
        if now - self._swept_at < _SWEEP_INTERVAL_SECONDS:
            return
        self._swept_at = now
        with self._lock:
            expired = [mailbox for mailbox in self._by_name.values() if mailbox.is_expired(now)]
            for mailbox in expired:
                del self._by_name[mailbox.name]
                for group in tuple(mailbox.memberships):
                    self._leave(group, mailbox)
            for mailbox in self._by_name.values():
                if mailbox.is_unattended(now):
                    mailbox.drop_oldest()

    def _mailbox(self, name: str) -> _Mailbox:
        if name not in self._by_name:
            self._by_name[name] = _Mailbox(name=name, task=None, used_at=time.monotonic())
        return self._by_name[name]

    def _leave(self, group: str, mailbox: _Mailbox) -> None:
        del mailbox.memberships[group]
        self._groups[group].remove(mailbox)
        if not self._groups[group]:
            del self._groups[group]


def _wake(waiters: list[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)
