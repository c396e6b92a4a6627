"""Deliver the channel layer's messages to mailboxes through the outbox and Redis."""

from __future__ import annotations

import contextvars
import os
from collections.abc import Sequence

from zzol_relay.app.adapters import log_loss
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.thread_pool import ThreadPool
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.redis.entry import Entry
from zzol_relay.django.channels.direct_sends import Arrivals, DirectSender
from zzol_relay.django.channels.mailboxes import Discard, Mailboxes, Send
from zzol_relay.django.channels.order import direct_channel, direct_event, recorded_event
from zzol_relay.django.config import LAYER_BACKEND, SETTING, LayerConfig
from zzol_relay.django.events import record
from zzol_relay.django.relays import running_relay

_subscriber = ThreadPool("channel-layer")
"""Limited to one thread, so that sockets connecting concurrently can't start duplicate subscriptions."""


class Delivery:
    """Delivers one layer's messages through Redis. See ``in_tests.py`` for the in-process equivalent."""

    allows_named_members = False

    def __init__(self, config: LayerConfig, mailboxes: Mailboxes) -> None:
        self._config = config
        self._mailboxes = mailboxes
        self._sender = DirectSender()
        self._arrivals = Arrivals(direct_channel(config))
        self._subscribed_with: object = None
        self._subscribed_pid = 0

    async def listen(self) -> None:
        """Subscribe this process to the stream, unless it is already subscribed."""
        # Background tasks must not inherit this socket's context.
        await _subscriber.run(contextvars.Context().run, self._subscribe)
        self._mailboxes.sweep()

    def record(self, command: Send | Discard) -> None:
        """Record the command. Must be called on the thread that opened the ``atomic()`` block."""
        record(recorded_event(self._config, command))

    async def publish(self, send: Send) -> None:
        arrivals = self._arrivals
        # Don't track arrivals in a forked child until it subscribes: the lock it inherited may be held.
        is_listening = self._subscribed_pid == os.getpid()
        entry_id = await self._sender.send(self._config.alias, direct_event(self._config, send))
        if is_listening and send.group:
            arrivals.expect(send.group, entry_id)

    async def wait_for_sends(self, group: str) -> None:
        """Wait up to a few seconds for this process's direct sends to the group to reach the local mailboxes."""
        await self._arrivals.wait(group)

    async def receive(self, channel: str) -> bytes:
        return await self._mailboxes.receive(channel)

    def _subscribe(self) -> None:
        process = process_of(running_relay(self._config.alias))
        # After a fork or a relay replacement, the process has a new generation, which lacks our subscription.
        if process.generation is self._subscribed_with:
            return
        if not process.is_running():
            raise ConfigurationError(
                f'the relay is not running, so sockets would get no messages; remove "autostart": False from {SETTING},'
                " or call get_relay().start()"
            )
        # The new subscription won't receive earlier sends, so stop expecting them.
        self._arrivals = Arrivals(direct_channel(self._config))
        process.adapter_streams.add_adapter(self._config.stream, LAYER_BACKEND)
        process.subscribe_in_background(self._config.stream, self._forward, log_loss, batch=True)
        self._subscribed_with = process.generation
        self._subscribed_pid = os.getpid()

    def _forward(self, stream: str, entries: Sequence[Entry]) -> None:
        self._mailboxes.forward(stream, entries)
        self._arrivals.note_forwarded(entries)
        self._mailboxes.sweep()
