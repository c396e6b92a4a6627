"""A player's WebSocket connection, with its client-side and server-side subscriptions."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from http import HTTPStatus
from typing import Any

import centrifuge
import orjson

from zzol_relay.base.background.callables import refuse_async
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError
from zzol_relay.loadtest.game.channel import Channel
from zzol_relay.loadtest.game.log import Membership
from zzol_relay.loadtest.game.outages import Outages
from zzol_relay.loadtest.game.shared import SentAwayError, ServerError, Shared, TimeoutAfterDropError, UnansweredError
from zzol_relay.loadtest.plan import redact_url
from zzol_relay.loadtest.sdk import (
    MAX_BACKOFF_SECONDS,
    ConnectionEvents,
    PlayerError,
    failure_of,
    new_client,
    send_message,
)

_READ_THE_LOG = "The game has failed or is overloaded; read its log."


class Connection:
    """A WebSocket connection that reconnects and recovers automatically.

    ``channel`` is the main channel, as passed to ``Player.enter``. ``on_data`` is called with the data, channel and
    type of every snapshot, event and message.
    """

    def __init__(
        self,
        shared: Shared,
        player: str,
        on_data: Callable[[Any, str, str | None], None],
        *,
        target: str,
        channel: str,
        token: str,
        headers: Mapping[str, str],
        outages: Outages,
        has_begun_load: Callable[[], bool],
    ) -> None:
        self._outages = outages
        self._has_begun_load = has_begun_load
        self._shared = shared
        self._player = player
        self._on_data = on_data
        self._target = target
        self._changed = asyncio.Event()
        self._failure: PlayerError | None = None
        """The most recent connection or subscription failure."""
        self.is_rejected = False
        """True if the server ended the connection or the main subscription and the SDK won't retry."""
        self._connect_started_at = 0.0
        self._failed_at = 0.0
        self.is_cut_off = False
        """True from an unexpected disconnect until the player has resubscribed."""
        self.is_closed = False
        self._client = new_client(
            target, _ServerEvents(self), token, protobuf=shared.protobuf, timeout=shared.patience, headers=headers
        )
        self._channels: dict[str, Channel] = {}
        self._main_channel = self._add(channel)

    @property
    def is_subscribed(self) -> bool:
        """Whether the player is currently subscribed to every channel it hasn't left."""
        return self._main_channel.membership.state == "inside" and not self._is_missing_somewhere()

    @property
    def is_returning(self) -> bool:
        return self._is_missing_somewhere() and not self.is_rejected

    @property
    def memberships(self) -> dict[str, Membership]:
        """The player's membership of each channel that it hasn't left."""
        return {name: each.membership for name, each in self._channels.items() if each.membership.state != "left"}

    @property
    def has_recovered(self) -> bool:
        """Whether the last reconnect recovered all missed events."""
        memberships = [
            channel.membership for channel in self._channels.values() if channel.membership.state == "inside"
        ]
        return all(membership.segments[-1].began != "reloaded" for membership in memberships)

    async def open(self) -> Any:
        """Connect, subscribe and return the snapshot. Raises ``RefusedError`` or ``ConnectionError``."""
        await self._subscribe_to(self._main_channel, token="")
        await self.connect()
        return self._snapshot_of(self._main_channel)

    async def subscribe(self, name: str, token: str) -> Any:
        """Subscribe to another channel and return its snapshot. Raises the same errors as ``open``."""
        channel = self._channels.get(name)
        if channel is None or channel.membership.state == "left":
            channel = self._add(name)
            await self._subscribe_to(channel, token)
        await self._until(lambda: channel.membership.state != "away" or self.is_rejected)
        if not channel.membership.segments and channel.membership.state == "away":
            await self._give_up(channel)
        return self._snapshot_of(channel)

    async def unsubscribe(self, name: str) -> None:
        """Leave a channel. If it is the main channel, the latest other one that the player chose takes its place."""
        channel = self._channel(name)
        if channel.is_server_side:
            raise RuntimeError(f"the server subscribed the player to {name!r}, so only the server can end that")
        if channel is self._main_channel:
            joined = (self._channels[other] for other in self.memberships if other != name)
            others = [each for each in joined if not each.is_server_side]
            if not others:
                raise RuntimeError(f"{name!r} is the player's last channel: first subscribe to the next one")
            self._main_channel = others[-1]
        await self._give_up(channel)

    async def drop(self) -> None:
        for channel in self._channels.values():
            channel.mark_disconnected()
        await self._client.disconnect()

    @contextlib.contextmanager
    def simulating_drop(self) -> Iterator[None]:
        """Don't treat a disconnect in this block as a lost connection, in the channels that recover from it."""
        undisturbed = {channel: channel.reloads for channel in self._channels.values() if not channel.was_disconnected}
        yield
        for channel, reloads in undisturbed.items():
            if channel.membership.state == "inside" and channel.reloads == reloads:
                channel.was_disconnected = False
                channel.was_dropped = True

    async def connect(self) -> None:
        """Connect, and wait until the player is in its channels, is rejected, or times out."""
        self._connect_started_at = time.monotonic()
        if self._main_channel.membership.state == "away":
            self._outages.disconnection.start(self._connect_started_at)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._shared.patience):
                await self._client.connect()
                await self._until(lambda: not self.is_returning)

    async def close(self) -> None:
        self.is_closed = True
        for channel in self._channels.values():
            channel.membership.state = "left"
        await self._client.disconnect()

    async def publish(self, data: Any, name: str | None) -> None:
        channel = self._channel(name)
        encoded = self._encoded(data)
        # Prefer the subscription's publish(), which waits for any resubscribe. Server-side channels don't need that,
        # because they are restored with the connection.
        subscription = None if channel.is_server_side else self._client.get_subscription(channel.name)
        answer = subscription.publish(encoded) if subscription else self._client.publish(channel.name, encoded)
        was_rejected = channel is self._main_channel and self.is_rejected
        try:
            await self._command("publish", answer)
        except RefusedError as error:
            if was_rejected and not isinstance(error, ServerError):
                raise SentAwayError(str(error), error.code, temporary=error.temporary) from None
            raise

    async def rpc(self, method: str, data: Any) -> Any:
        result = await self._command("rpc", self._client.rpc(method, self._encoded(data)))
        return self._decoded(result.data)

    async def send(self, data: Any) -> None:
        await self._command("send", self._write(self._encoded(data)))

    async def _write(self, encoded: Any) -> None:
        try:
            async with asyncio.timeout(self._shared.patience):
                await self._client.ready()
                # Wait for the subscription. Otherwise the message could reach the game before the player is in a room.
                while self._main_channel.membership.state == "away" and not self.is_rejected:
                    await self._wait_for_change()
                await send_message(self._client, encoded)
        except TimeoutError:
            raise ConnectionError(f"the connection was not ready within {self._shared.patience:g} s") from None

    def begin_load(self) -> list[str]:
        """Mark a player that joined during ramp-up as expecting all later events. Return its subscribed channels."""
        inside = [channel for channel in self._channels.values() if channel.membership.state == "inside"]
        for channel in inside:
            channel.membership.before_load = True
        return [channel.name for channel in inside]

    def clear_inbox(self) -> None:
        """Clear the buffered events, so that ``wait_for`` sees only later ones."""
        for channel in self._channels.values():
            channel.clear_inbox()

    async def wait_for(self, type_: str | None, where: Callable[[Any], object] | None, name: str | None) -> Any:
        """Wait for a matching event and return its data.

        Raises ``UnansweredError`` on timeout, or ``ConnectionError`` if the player may have missed the event while
        disconnected.
        """
        refuse_async(where=where)
        name = self._main_channel.name if name is None else name
        what = "message" if type_ is None else repr(type_)
        reloads = self._reloads_in(name)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._shared.patience):
                while True:
                    # The channel may not be known yet, if the server is about to subscribe the player to it.
                    inbox = self._channels[name].inbox if name in self._channels else None
                    while inbox:
                        its_type, data = inbox.popleft()
                        if its_type == type_ and (where is None or where(data)):
                            return data
                    if self._shared.gives_up_at_reload and self._reloads_in(name) > reloads:
                        raise ConnectionError(f"the player was told to load again while it waited for {what}")
                    await self._wait_for_change()
        text = f"no such {what} came within {self._shared.patience:g} s"
        if name not in self._channels:
            raise UnansweredError(f"{text}: the player is not in that channel")
        channel = self._channels[name]
        was_disconnected = channel.was_disconnected
        was_dropped = channel.was_dropped
        channel.clear_inbox()
        if was_disconnected:
            raise ConnectionError(f"{text}, but the player was away")
        if was_dropped:
            raise TimeoutAfterDropError(f"{text}, but the player was away")
        raise UnansweredError(text)

    def explain_absence(self) -> RefusedError | ConnectionError:
        """Return an exception that explains why the player couldn't connect or subscribe."""
        failure = self._failure
        if failure and self.is_rejected:
            return _rejection(failure)
        advice = self._shared.connect_hint
        if failure and failure.code == ErrorCode.INTERNAL:
            advice = _READ_THE_LOG
        return ConnectionError(
            f"{redact_url(self._target)} does not let the player in ({failure or 'no answer'}). {advice}"
        )

    def _reloads_in(self, name: str) -> int:
        return self._channels[name].reloads if name in self._channels else 0

    def _is_missing_somewhere(self) -> bool:
        return any(channel.membership.state == "away" for channel in self._channels.values())

    def _add(self, name: str) -> Channel:
        # Keep the channels in the order in which they were last joined.
        self._channels.pop(name, None)
        channel = self._channels[name] = Channel(self._shared, self._player, name)
        return channel

    def _channel(self, name: str | None) -> Channel:
        if name is not None and name not in self._channels:
            raise RuntimeError(f"the player is not in {name!r}: first call 'await player.subscribe(channel)'")
        return self._main_channel if name is None else self._channels[name]

    async def _subscribe_to(self, channel: Channel, token: str) -> None:
        events = _SubscriptionEvents(self, channel)
        subscription = self._client.new_subscription(
            channel.name, events, token, max_resubscribe_delay=MAX_BACKOFF_SECONDS
        )
        await subscription.subscribe()

    async def _give_up(self, channel: Channel) -> None:
        channel.membership.state = "left"
        if subscription := self._client.get_subscription(channel.name):
            await subscription.unsubscribe()

    def _snapshot_of(self, channel: Channel) -> Any:
        if channel.membership.segments:
            return channel.snapshot
        if channel.refusal:
            raise _rejection(channel.refusal)
        raise self.explain_absence()

    async def _until(self, is_true: Callable[[], bool]) -> None:
        """Wait for the condition. Returns silently after the player timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._shared.patience):
                while not is_true():
                    await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _command(self, name: str, answer: Awaitable[Any]) -> Any:
        try:
            return await answer
        except centrifuge.ReplyError as error:
            text = f"{name}: {error.code} {error.message}"
            if error.code == ErrorCode.INTERNAL:
                raise ServerError(f"{text}. {_READ_THE_LOG}", error.code, temporary=error.temporary) from None
            raise RefusedError(text, error.code, temporary=error.temporary) from None
        except (centrifuge.CentrifugeError, OSError) as error:
            raise ConnectionError(str(failure_of(name, error))) from None

    def _encoded(self, data: Any) -> Any:
        # Serialize even in JSON mode, so that unserializable data raises an error at the script's call site.
        encoded = orjson.dumps(data)
        return encoded if self._shared.protobuf else orjson.loads(encoded)

    def _decoded(self, data: Any) -> Any:
        if self._shared.protobuf and data:
            with contextlib.suppress(ValueError):
                return orjson.loads(data)
        return data

    def _mark_lost(self, channel: Channel) -> None:
        if channel is self._main_channel and channel.membership.state == "inside":
            self._outages.disconnection.start(time.monotonic())
        channel.mark_disconnected()

    # SDK callbacks

    def record_failure(self, failure: PlayerError, is_terminal: bool) -> None:
        self._shared.meter.record_error(str(failure), is_refusal=failure.refused and not failure.is_overload)
        self._shared.meter.counts["errors"] += failure.is_overload or failure.code == HTTPStatus.SERVICE_UNAVAILABLE
        self._failure = failure
        self._failed_at = time.monotonic()
        if is_terminal:
            self.is_rejected = True
            for channel in self._channels.values():
                self._mark_lost(channel)
        self._changed.set()

    def on_interrupted(self, name: str) -> None:
        channel = self._channels[name]
        if channel is self._main_channel:
            self._connect_started_at = time.monotonic()
            if channel.membership.state == "inside":
                self.is_cut_off = True
                self._shared.meter.counts["cut off"] += 1
                self._shared.meter.counts["errors"] += self._outages.losses.is_new("connection")
        self._mark_lost(channel)

    def on_subscribed(self, name: str, ctx: centrifuge.SubscribedContext | centrifuge.ServerSubscribedContext) -> None:
        channel = self._channels.get(name)
        if channel is None or channel.membership.state == "left":
            channel = self._add(name)
        channel.is_server_side = isinstance(ctx, centrifuge.ServerSubscribedContext)
        meter = self._shared.meter
        if channel is self._main_channel:
            self._outages.disconnection.stop(time.monotonic())
        if channel is self._main_channel and channel.membership.segments:
            meter.counts["recovered" if ctx.recovered else "not_recovered"] += 1
            meter.counts["back after a cut"] += self.is_cut_off
            meter.record_latency("return", self._connect_started_at, time.monotonic())
            self.is_cut_off = False
        snapshot = self._decoded(ctx.data)
        requested_at = max(self._connect_started_at, self._failed_at)
        channel.begin_segment(ctx.stream_position, snapshot, recovered=ctx.recovered, requested_at=requested_at)
        channel.recovery_task = asyncio.current_task() if ctx.recovered else None
        if snapshot is not None:
            self._on_data(snapshot, name, None)
        self._changed.set()

    def on_publication(self, name: str, publication: centrifuge.Publication) -> None:
        data = self._decoded(publication.data)
        channel = self._channels[name]
        # The SDK doesn't mark recovered events, but delivers them in the task that handled the subscribe reply. Live
        # events come from the task that reads the connection's messages.
        is_recovered = asyncio.current_task() is channel.recovery_task
        channel.receive(publication, data, is_recovered=is_recovered)
        self._shared.meter.counts["delivered under load"] += self._has_begun_load()
        self._outages.on_event(time.monotonic())
        self._on_data(data, name, (publication.tags or {}).get("type"))
        self._changed.set()

    def on_subscription_ended(self, channel: Channel, code: int, reason: str) -> None:
        if subscription := self._client.get_subscription(channel.name):
            self._client.remove_subscription(subscription)
        # A server-side subscription already exists, as for a personal channel, and will deliver the events.
        is_server_side = code == ErrorCode.ALREADY_SUBSCRIBED
        if is_server_side or channel.membership.state == "left":
            return
        # A subscription that never began was refused. Any other was ended by the server.
        was_refused = not channel.membership.segments
        channel.refusal = PlayerError(f"unsubscribed: {code} {reason}", code, refused=was_refused)
        self.record_failure(channel.refusal, is_terminal=False)
        if channel is self._main_channel:
            self.is_rejected = True
        self.on_removed(channel.name)

    def on_removed(self, name: str) -> None:
        """Handle an unsubscribe by the server. That is normal, except for the player's main channel."""
        channel = self._channels[name]
        self._mark_lost(channel)
        if channel is not self._main_channel:
            channel.membership.state = "left"
        self._changed.set()


def _rejection(failure: PlayerError) -> RefusedError:
    """Return the exception for a connection or subscription that the server has ended for good."""
    if failure.code == ErrorCode.INTERNAL:
        return ServerError(f"{failure}. {_READ_THE_LOG}", failure.code)
    return RefusedError(f"{failure}. Check the token and the channel.", failure.code)


class _SubscriptionEvents(centrifuge.SubscriptionEventHandler):
    """SDK callbacks for a client-side subscription."""

    def __init__(self, connection: Connection, channel: Channel) -> None:
        self._connection = connection
        self._channel = channel

    async def on_subscribing(self, ctx: centrifuge.SubscribingContext) -> None:
        self._connection.on_interrupted(self._channel.name)

    async def on_subscribed(self, ctx: centrifuge.SubscribedContext) -> None:
        self._connection.on_subscribed(self._channel.name, ctx)

    async def on_publication(self, ctx: centrifuge.PublicationContext) -> None:
        self._connection.on_publication(self._channel.name, ctx.pub)

    async def on_unsubscribed(self, ctx: centrifuge.UnsubscribedContext) -> None:
        self._connection.on_subscription_ended(self._channel, ctx.code, ctx.reason)

    async def on_error(self, ctx: centrifuge.SubscriptionErrorContext) -> None:
        self._connection.record_failure(failure_of("subscribe", ctx.error), is_terminal=False)


class _ServerEvents(ConnectionEvents):
    """SDK callbacks for the connection and its server-side subscriptions."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection.record_failure)
        self._connection = connection

    async def on_subscribing(self, ctx: centrifuge.ServerSubscribingContext) -> None:
        self._connection.on_interrupted(ctx.channel)

    async def on_subscribed(self, ctx: centrifuge.ServerSubscribedContext) -> None:
        self._connection.on_subscribed(ctx.channel, ctx)

    async def on_publication(self, ctx: centrifuge.ServerPublicationContext) -> None:
        self._connection.on_publication(ctx.channel, ctx.pub)

    async def on_unsubscribed(self, ctx: centrifuge.ServerUnsubscribedContext) -> None:
        self._connection.on_removed(ctx.channel)
