"""``ChannelLayer``: records a send inside ``atomic()``, and publishes any other at once."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import os
import uuid
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgpack
import msgspec
from channels.layers import BaseChannelLayer
from django.apps import apps
from django.db import connections

from zzol_relay.app.adapters import DEFAULT_KEY, forward_each, log_loss
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.event import Event
from zzol_relay.base.redis.entry import Entry
from zzol_relay.django.callers import ask_caller
from zzol_relay.django.channels.mailboxes import Discard, Mailboxes, Send
from zzol_relay.django.config import LAYER_BACKEND, SETTING, alias_of, configs, stream_of_layer
from zzol_relay.django.events import apublish, record_at_commit
from zzol_relay.django.private import in_tests
from zzol_relay.django.relays import get_relay, running_relay
from zzol_relay.django.transactions import commit_in_test, defer_in_test, in_own_block, statements

_TEST_POLL_SECONDS = 0.02

_decoder: msgspec.json.Decoder[Send | Discard] = msgspec.json.Decoder(Send | Discard)
_subscriber = ThreadPool("channel-layer")
"""One thread, so that concurrent sockets start one subscription."""


class ChannelLayer(BaseChannelLayer):  # type: ignore[misc]
    """A backend for ``CHANNEL_LAYERS``. ``stream`` is a stream of ``ZZOL_RELAY`` that nothing else uses.

    A send inside ``transaction.atomic()`` is recorded: it is sent if that commits, also after an outage. Any other goes
    straight to Redis, and raises ``BrokerError`` while Redis is down. The two kinds can pass each other.

    In tests without ``autostart``, messages stay in the process. That needs no Redis and no tables.
    """

    extensions = ("groups", "flush")

    def __init__(self, stream: str = "", **unknown: object) -> None:
        super().__init__()
        self._stream = stream_of_layer({"stream": stream, **unknown})
        self._id = uuid.uuid4().hex[:16]
        self._mailboxes = Mailboxes()
        self._subscribed_with: object = None
        self._may_have_deferred = False
        self._has_checked_app = False

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        """Send a message to the sockets that are in the group when it arrives, in all processes."""
        self.require_valid_group_name(group)
        await self._send(Send(_packed(message), group=group))

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        """Send a message to one socket, in any process."""
        self._require_socket(channel)
        await self._send(Send(_packed(message), channel=channel))

    async def group_add(self, group: str, channel: str) -> None:
        """Add a socket of this process to a group, at once. A rollback does not undo that."""
        self._require_member(group, channel)
        await self._detect_commit_in_test()
        self._mailboxes.join(group, channel)

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a socket of this process from a group. Inside ``atomic()``, that follows the earlier sends."""
        self._require_member(group, channel)
        discard = Discard(group, channel, self._mailboxes.membership(group, channel))
        if not await self._record(discard):
            self._apply(discard)

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new socket. The first call makes this process read the stream."""
        if not self._is_local():
            # Background tasks must not inherit this socket's context.
            await _subscriber.run(contextvars.Context().run, self._subscribe)
            self._mailboxes.sweep()
        name = f"{prefix.rstrip('.')}{self._process_part()}{uuid.uuid4().hex}"
        self._mailboxes.open(name)
        return name

    async def receive(self, channel: str) -> dict[str, Any]:
        """Wait for the next message of a socket of this process."""
        self._require_own_socket(channel)
        while self._is_local():
            await self._detect_commit_in_test()
            with suppress(TimeoutError):
                async with asyncio.timeout(_TEST_POLL_SECONDS):
                    return _unpacked(await self._mailboxes.receive(channel))
        return _unpacked(await self._mailboxes.receive(channel))

    async def flush(self) -> None:
        """Drop the groups and the waiting messages of this process."""
        self._mailboxes.clear()

    async def _send(self, send: Send) -> None:
        if await self._record(send):
            return
        if self._is_local():
            self._check(send)
            self._apply(send)
        else:
            await apublish(self._event_of(send))

    async def _record(self, command: Send | Discard) -> bool:
        """Record the command if the caller is inside ``atomic()``. Returns whether it is."""
        if not self._has_checked_app:
            _require_app()
            self._has_checked_app = True
        alias = self._alias()

        def record() -> bool:
            commit_in_test(connections[alias])
            if not in_own_block(connections[alias]):
                return False
            if not self._is_local():
                record_at_commit(self._event_of(command))
                return True
            with statements(alias) as wrapper:
                self._check(command)
                defer_in_test(wrapper, functools.partial(self._apply, command))
            self._may_have_deferred = True
            return True

        return await ask_caller(alias, record)

    async def _detect_commit_in_test(self) -> None:
        """In a ``TestCase``, no hook runs when a block without a savepoint ends, such as that of ``delete()``."""

        def detect() -> bool:
            commit_in_test(connections[self._alias()])
            return True

        if self._may_have_deferred:
            await ask_caller(self._alias(), detect)

    def _subscribe(self) -> None:
        process = process_of(running_relay(self._alias()))
        # A fork or a new relay has another one, without our subscription.
        if process.realtime is self._subscribed_with:
            return
        if not process.is_running():
            raise ConfigurationError(
                f'the relay is not running, so sockets would get no messages; remove "autostart": False from {SETTING},'
                " or call get_relay().start()"
            )
        process.adapter_streams.add_adapter(self._stream, LAYER_BACKEND)
        process.subscribe_in_background(self._stream, self._forward, log_loss)
        self._subscribed_with = process.realtime

    def _forward(self, stream: str, entries: Sequence[Entry]) -> None:
        with self._mailboxes.batch():
            forward_each(entries, _decoder, self._mailboxes.apply, replayable=Send)
        self._mailboxes.sweep()

    def _apply(self, command: Send | Discard) -> None:
        with self._mailboxes.batch():
            self._mailboxes.apply(command)

    def _check(self, command: Send | Discard) -> None:
        process_of(get_relay(self._alias())).outbox.recorder.dry_run(self._event_of(command))

    def _event_of(self, command: Send | Discard) -> Event:
        data = msgspec.to_builtins(command)
        return Event(f"{self._stream}:{DEFAULT_KEY}", data["type"], data)

    def _alias(self) -> str:
        return alias_of(None, self._stream)

    def _is_local(self) -> bool:
        return in_tests() and not configs()[self._alias()].autostart

    def _process_part(self) -> str:
        return f".{self._id}-{os.getpid()}!"

    def _require_member(self, group: str, channel: str) -> None:
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        # Tests often watch a group under a name of their own.
        is_watching_test = "!" not in channel and self._is_local()
        if not is_watching_test:
            self._require_own_socket(channel)

    def _require_socket(self, channel: str) -> None:
        self.require_valid_channel_name(channel)
        if "!" not in channel and channel not in self._mailboxes:
            raise ConfigurationError(
                f"this layer has no named channels such as {channel!r}, which runworker reads; keep a second layer for"
                " them in CHANNEL_LAYERS, and run 'manage.py runworker --layer NAME'"
            )

    def _require_own_socket(self, channel: str) -> None:
        if channel in self._mailboxes:
            return
        self._require_socket(channel)
        if self._process_part() not in channel:
            raise ConfigurationError(
                f"the socket {channel!r} is in another process, and only that can change its groups or receive for it;"
                " send() it a message, and let its consumer call group_add() or group_discard()"
            )


def _require_app() -> None:
    """Without it, nothing tracks the connections, and each send would seem to be outside a transaction."""
    if not apps.is_installed("zzol_relay.django"):
        raise ConfigurationError('the channel layer needs "zzol_relay.django" in INSTALLED_APPS; add it there')


def _packed(message: dict[str, Any]) -> bytes:
    if not isinstance(message, dict):
        raise TypeError(f'a message must be a dict such as {{"type": "chat.message"}}, not {type(message).__name__}')
    packed: bytes = msgpack.packb(message)
    # A tuple as a key can be packed, but would raise in each recipient.
    _unpacked(packed)
    return packed


def _unpacked(packed: bytes) -> dict[str, Any]:
    message: dict[str, Any] = msgpack.unpackb(packed, strict_map_key=False)
    return message
