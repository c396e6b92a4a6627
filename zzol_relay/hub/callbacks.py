"""The application's hooks in a hub: they authorize subscriptions, supply snapshots, and handle clients' commands."""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

from zzol_relay.base.background.callables import refuse_async
from zzol_relay.base.background.user_code import raise_if_stray
from zzol_relay.hub.client import Client, Member
from zzol_relay.hub.forwarding import Forward
from zzol_relay.hub.rooms.publication import Render
from zzol_relay.hub.rooms.snapshot import Snapshot

T = TypeVar("T")

OnSubscribe = Callable[[Member], bool | Awaitable[bool]]
OnSnapshot = Callable[[Member], Snapshot | Awaitable[Snapshot | None] | None]
OnUnsubscribe = Callable[[Member], object]
OnPublish = Callable[[Member, Any], object]
OnRpc = Callable[[Client, str, Any], object]
OnSend = Callable[[Client, Any], object]


@dataclasses.dataclass(frozen=True, slots=True)
class Callbacks:
    subscribe: OnSubscribe | None
    snapshot: OnSnapshot | None
    unsubscribe: OnUnsubscribe | None
    publish: OnPublish | Forward | None
    rpc: OnRpc | None
    render: Render | None
    send: OnSend | None = None
    inputs: Mapping[str, Callable[[bytes], Any]] = dataclasses.field(default_factory=dict)
    """A function per stream that parses a client's JSON into the input model, or raises ``InvalidEventError``."""

    def __post_init__(self) -> None:
        refuse_async(unsubscribe=self.unsubscribe, send=self.send, render=self.render)


async def result_of(callback: Callable[..., T | Awaitable[T]], *arguments: Any) -> T:
    """Call a sync or async callback and return its result.

    If the callback awaits something that gets canceled, raise ``RuntimeError`` instead of ``CancelledError``, which
    would end the client's command without a reply.
    """
    try:
        returned = callback(*arguments)
        return await returned if inspect.isawaitable(returned) else returned
    except asyncio.CancelledError as error:
        raise_if_stray(error)
        raise
