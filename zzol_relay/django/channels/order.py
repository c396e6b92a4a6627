"""Chooses the channel of each event. Events of one channel keep their order, and their transactions take turns."""

from __future__ import annotations

import msgspec

from zzol_relay.app.adapters import DEFAULT_KEY
from zzol_relay.base.events.event import Event
from zzol_relay.base.redis.keys import key_among
from zzol_relay.django.channels.mailboxes import Discard, Send
from zzol_relay.django.config import LayerConfig

_GROUP_KEYS = tuple(f"group-{number}" for number in range(64))
"""A fixed number, because each channel keeps a row for ever. Another number would reorder a rolling deploy."""


def direct_channel(config: LayerConfig) -> str:
    """Direct sends take no lock, so they lose nothing by sharing one order."""
    return f"{config.stream}:{DEFAULT_KEY}"


def direct_event(config: LayerConfig, send: Send) -> Event:
    return _event(direct_channel(config), send)


def recorded_event(config: LayerConfig, command: Send | Discard) -> Event:
    """A ``Discard`` gets the channel of its group, because it can affect only the messages of that group."""
    key = DEFAULT_KEY
    if config.order == "group":
        key = key_among(_GROUP_KEYS, command.group or command.channel)
    return _event(f"{config.stream}:{key}", command)


def _event(channel: str, command: Send | Discard) -> Event:
    data = msgspec.to_builtins(command)
    return Event(channel, data["type"], data)
