"""The ``Player`` object that is passed to the test script's functions."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any

from zzol_relay.base.background.callables import is_async_callable
from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.loadtest.game.browser import Browser, HandshakeHeaders
from zzol_relay.loadtest.game.connection import Connection
from zzol_relay.loadtest.game.outages import Outages
from zzol_relay.loadtest.game.shared import ServerError, Shared, is_error, is_refusal
from zzol_relay.loadtest.game.turn_tasks import tracking_tasks

STEP = "step "
"""Prefix of the ``Meter`` keys for steps."""
ACTIVE_TURN = "active turn"
"""``Meter`` key for the latency of turns in which the player waited for a reply, an event or a connection."""
BUILT_IN_STEPS = ("join", "play")
"""The rows that time whole calls to the script's functions."""

_MAX_STEPS = 50
_READING_METHODS = ("GET", "HEAD")
_NOT_ENTERED = "the player is in no channel yet: first call 'await player.enter(channel, token)'"
_NOT_ASYNC = "watch() takes a plain function: write 'def', not 'async def'"


@dataclasses.dataclass(slots=True)
class Device:
    """A player's connections and per-turn state, which the load test manages outside the public ``Player`` API."""

    target: str
    browser: Browser
    connection: Connection | None = None
    number: int = 0
    outages: Outages = dataclasses.field(default_factory=Outages)
    last_input_unanswered: bool = False
    """Whether the last input got no reply, in which case the server may be unresponsive despite an open connection."""
    has_waited: bool = False
    """Whether the player waited for a reply, an event or a change of connection during this turn."""
    has_called_send: bool = False
    """Whether the player called ``Player.send`` during this turn."""
    last_input_failed: bool = False
    """Whether this turn's last input got an internal error or no reply, even if the script caught the exception."""
    has_tried_to_move: bool = False
    """Whether the player sent a move (any input except a GET or HEAD request) during this turn."""
    last_move_was_refused: bool = False
    """Whether the game refused this turn's last move."""
    last_move_failed: bool = False
    """Like ``last_input_failed``, but unaffected by read-only requests."""
    has_moved: bool = False
    """Whether the game accepted a move during this turn."""
    was_refused: bool = False
    """Whether the game refused an input during this turn, even if the script caught the exception."""
    is_joining: bool = False
    has_begun_load: bool = False
    """Whether the player's whole room has joined and started to play."""
    has_departed: bool = False
    """Whether the test has disconnected the player for good, because its room stopped before the end of the load."""
    steps_without_input: set[object] = dataclasses.field(default_factory=set)
    """A marker for each open step or turn that hasn't sent anything yet."""
    counted_errors: list[BaseException] = dataclasses.field(default_factory=list)
    """Input errors already counted during this turn, so that one that also ends the turn isn't counted twice."""
    cancelled_inputs: int = 0
    """How many of this turn's inputs were canceled before their reply, for example by ``asyncio.timeout``."""
    cancelled_steps: dict[BaseException, list[str]] = dataclasses.field(default_factory=dict)
    """The ``Meter`` keys of the steps that each ``CancelledError`` interrupted during this turn."""

    async def close(self) -> None:
        if self.connection:
            await self.connection.close()
        await self.browser.close()

    def is_new_error(self, error: BaseException) -> bool:
        """Return False for the failure that belongs to a lost connection, if that loss has already been counted."""
        return not isinstance(error, ConnectionError) or self.outages.losses.is_new("request")


@contextlib.contextmanager
def timed_step(shared: Shared, device: Device, row: str) -> Iterator[None]:
    """Time a block under this row of the report, and count it as failed if it raises an exception.

    A canceled block fails only if an enclosing step sees the cancellation become a ``TimeoutError``. Otherwise, the run
    may have ended, or the script may have lost interest in the result.
    """
    key = f"{STEP}{row}"
    # Count the step on entry, so that the report lists steps in the order they start.
    shared.meter.counts[key] += 1
    shared.meter.counts[f"in a turn {key}"] += not device.is_joining
    marker = object()
    device.steps_without_input.add(marker)
    began = time.monotonic()
    try:
        yield
    except asyncio.CancelledError as cancellation:
        device.cancelled_steps.setdefault(cancellation, []).append(key)
        raise
    except Exception as error:
        for failed in (key, *_pop_timed_out_steps(device, error)):
            shared.meter.counts[f"failed {failed}"] += 1
        shared.meter.counts[f"refused {key}"] += is_refusal(error)
        raise
    finally:
        device.steps_without_input.discard(marker)
    ended = time.monotonic()
    shared.meter.record_latency(key, began, ended)
    if row == "play" and device.has_waited:
        shared.meter.record_latency(ACTIVE_TURN, began, ended)


def _pop_timed_out_steps(device: Device, error: BaseException) -> Iterator[str]:
    """Yield and forget the keys of the steps whose cancellation ``asyncio.timeout`` turned into this error."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _pop_timed_out_steps(device, inner)
    elif isinstance(error, TimeoutError):
        cancellation = error.__context__
        while isinstance(cancellation, asyncio.CancelledError):
            yield from device.cancelled_steps.pop(cancellation, ())
            cancellation = cancellation.__context__


class Player:
    """A simulated player, which ``zzol-relay loadtest`` passes to your script's ``join`` and ``play`` functions.

    ::

        async def play(player):
            with player.step("roll"):
                await player.rpc("roll")
                await player.wait_for("rolled")

    Methods raise ``RefusedError`` (from ``zzol_relay.hub``) if the game refuses a request, and ``ConnectionError`` if
    it doesn't respond. Methods that need the WebSocket raise ``RuntimeError`` if called before ``Player.enter``.
    """

    name: str
    """A name that is unique among all players and runs."""
    seat: int
    """The player's index within its room, starting at 0."""
    room: dict[str, Any]
    """A dict for your own data, shared by the players of a room."""
    headers: dict[str, str]
    """HTTP headers to send with every request, and with the WebSocket handshake in ``enter``."""

    def __init__(self, shared: Shared, device: Device, name: str, seat: int, room: dict[str, Any]) -> None:
        self.name = name
        self.seat = seat
        self.room = room
        self.headers = {}
        self._shared = shared
        self._device = device
        self._watcher: Callable[[Any, str, str | None], object] | None = None
        self._own_cookies: dict[str, str] | None = None

    # Unlike a plain property, a cached property lets a script assign its own "number", on a player or on the class.
    @functools.cached_property
    def number(self) -> int:
        """The player's index across all rooms and processes, starting at 0. Use it to pick a test account."""
        return self._device.number

    @property
    def cookies(self) -> dict[str, str]:
        """A copy of the player's cookies by name, for example to send a CSRF cookie back as a header."""
        return self._device.browser.cookies() if self._own_cookies is None else self._own_cookies

    @cookies.setter
    def cookies(self, value: dict[str, str]) -> None:
        # Let a script store its own data in this attribute. Doing so doesn't affect the cookies that are sent.
        self._own_cookies = value

    async def request(self, method: str, path: str, *, json: Any = None, form: Mapping[str, str] | None = None) -> Any:
        """Send an HTTP request. Redirects are not followed.

        ::

            room = await player.request("POST", "/rooms", json={"host": player.name})

        Args:
            method: The HTTP method.
            path: A path on the ``--target`` host, or a full URL.
            json: A body to send as JSON.
            form: A body to send as a form.

        Returns:
            The response body, parsed as JSON if possible and otherwise as text.

        Raises:
            RefusedError: The response status is 307, 308, or at least 400. The error's ``code`` is the status.
            ConnectionError: There was no response.
        """
        self._require_presence()
        is_move = method.upper() not in _READING_METHODS
        answer = self._device.browser.request(method, path, self.headers, json, form, self._count_redirect)
        return await self._send(answer, is_move=is_move)

    async def enter(self, channel: str, token: str = "") -> Any:
        """Leave all channels, connect, and subscribe to a channel.

        Args:
            channel: The channel to subscribe to.
            token: The connection's token.

        Returns:
            The snapshot, or None.
        """
        if not isinstance(channel, str) or not isinstance(token, str):
            raise TypeError(f"enter() takes two strings, not {type(channel).__name__} and {type(token).__name__}")
        self._require_presence()
        device = self._device
        device.has_waited = True
        if device.connection:
            await device.connection.close()
        headers = HandshakeHeaders(device.browser, self.headers)
        device.connection = Connection(
            self._shared,
            self.name,
            self._notify_watcher,
            target=device.target,
            channel=channel,
            token=token,
            headers=headers,
            outages=device.outages,
            has_begun_load=lambda: device.has_begun_load,
        )
        return await device.connection.open()

    async def subscribe(self, channel: str, token: str = "") -> Any:
        """Subscribe to an additional channel on the connection opened by ``Player.enter``.

        Args:
            channel: The channel to subscribe to.
            token: A token for this channel, if the connection's token doesn't grant access.

        Returns:
            The snapshot, or None.
        """
        if not isinstance(channel, str) or not isinstance(token, str):
            raise TypeError(f"subscribe() takes two strings, not {type(channel).__name__} and {type(token).__name__}")
        return await self._connection().subscribe(channel, token)

    async def unsubscribe(self, channel: str) -> None:
        """Leave a channel, and stay connected to the others.

        If you leave the channel passed to ``Player.enter``, the one that you subscribed to last becomes the default.

        Args:
            channel: The channel to leave.

        Raises:
            RuntimeError: It is the player's last channel, or one that the server subscribed the player to.
        """
        await self._connection().unsubscribe(channel)

    async def disconnect(self) -> None:
        """Close the WebSocket and stay disconnected until ``reconnect`` is called. HTTP requests still work."""
        await self._connection().drop()

    async def reconnect(self) -> bool:
        """Reconnect to all channels, making the events that the player missed available to ``wait_for``.

        Returns:
            Whether the server recovered the missed events. If it didn't, a real client would reload its state.
        """
        connection = self._connection()
        await connection.connect()
        if not connection.is_subscribed:
            raise connection.explain_absence()
        return connection.has_recovered

    async def publish(self, data: Any, *, channel: str | None = None) -> None:
        """Send data to the hub's ``publish`` callback and wait for the reply.

        Args:
            data: The data to pass to the callback.
            channel: The channel to publish to. Defaults to the one passed to ``Player.enter``.

        Raises:
            RuntimeError: The player isn't subscribed to that channel.
        """
        await self._send(self._connection().publish(data, channel))

    async def rpc(self, method: str, data: Any = None) -> Any:
        """Call the hub's ``rpc`` callback.

        Args:
            method: The RPC method name.
            data: The data to pass to the callback.

        Returns:
            The callback's result.
        """
        return await self._send(self._connection().rpc(method, data))

    async def send(self, data: Any) -> None:
        """Send data to the hub's ``send`` callback. There is no reply, so the player can't tell if it was refused.

        This method only waits if the player is reconnecting or the socket's buffer is full.

        Args:
            data: The data to pass to the callback.
        """
        self._require_presence()
        device = self._device
        if device.connection is None:
            raise RuntimeError(_NOT_ENTERED)
        device.has_called_send = True
        self._begin_input()
        began = time.monotonic()
        try:
            await device.connection.send(data)
        except ConnectionError as error:
            self._cancel_if_departed()
            if self._is_under_load():
                self._count_error(error, began)
                device.last_input_failed = True
            raise
        self._shared.meter.counts["sends"] += self._is_under_load()

    async def wait_for(
        self, type: str | None, where: Callable[[Any], object] | None = None, *, channel: str | None = None
    ) -> Any:
        """Wait for the next matching event in a channel, discarding the events that precede it.

        ::

            roll = await player.wait_for("rolled", lambda data: data["player"] == player.name)

        Waiting in one channel doesn't discard events in the others. However, the first time a step sends something, all
        events received so far are discarded, because they can't be the response.

        Args:
            type: The event type. Use None for messages sent with ``Member.send``.
            where: Match only events for which ``where(data)`` is true.
            channel: Defaults to the channel passed to ``Player.enter``. You can name any channel that you or the server
                subscribed the player to, such as its personal channel.

        Returns:
            The event's data.

        Raises:
            TimeoutError: No matching event arrived within ``--patience`` seconds.
            ConnectionError: No matching event arrived, and the player was disconnected or told to reload its state in
                the meantime.
        """
        connection = self._connection()
        try:
            return await connection.wait_for(type, where, channel)
        except (ConnectionError, TimeoutError):
            self._cancel_if_departed()
            raise

    def watch(self, function: Callable[..., object], *, source: bool = False) -> None:
        """Call a function for every snapshot, event and message that the player receives from now on.

        ::

            player.watch(lambda data: "deck" not in data)

        The function sees all channels, including events that ``Player.wait_for`` skips and any new snapshot after a
        reconnect. Use it to track the player's state, or to check that no private data arrives. Calling this method
        again replaces the function.

        Args:
            function: Called as ``function(data)``. If it raises an exception or returns False, the run fails.
            source: Call ``function(data, channel, type)`` instead. The type is None for snapshots and messages.

        Raises:
            TypeError: The function is async.
        """
        if not callable(function) or is_async_callable(function):
            raise TypeError(_NOT_ASYNC)
        self._watcher = function if source else lambda data, channel, type_: function(data)

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Time a ``with`` block as a named step. The step counts as failed if the block raises an exception.

        Args:
            name: The name of the step's row in the report.

        Raises:
            ValueError: More than 50 different names were used. Don't include room or player IDs in step names.
        """
        steps = self._shared.steps
        steps.add(name)
        if len(steps) > _MAX_STEPS:
            raise ValueError(f"more than {_MAX_STEPS} different step names; leave room and player IDs out of {name!r}")
        row = f"{name} (step)" if name in BUILT_IN_STEPS else name
        with timed_step(self._shared, self._device, row):
            yield

    def _notify_watcher(self, data: Any, channel: str, type_: str | None) -> None:
        if self._watcher is None:
            return
        try:
            # The connection's task may have been started by a turn, but the watcher's tasks don't belong to that turn.
            with tracking_tasks():
                outcome = self._watcher(data, channel, type_)
            # A lambda that wraps an async function returns a coroutine, whose checks would never run.
            if inspect.iscoroutine(outcome):
                outcome.close()
                raise TypeError(_NOT_ASYNC)
            # Treat False as a failure. Otherwise "lambda data: 'deck' not in data" would always pass.
            if outcome is False:
                raise AssertionError(f"the watch() callback returned False for {self.name}")
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            # pytest.fail() raises a BaseException.
            self._shared.on_watch_error(error)

    def _require_presence(self) -> None:
        """Refuse a new call on a player whose room has stopped. After the load, the caller may be ``check()``."""
        if self._device.has_departed and self._shared.load_is_over:
            raise ConnectionError(f"the room of {self.name} has stopped early, so the player is disconnected")
        self._cancel_if_departed()

    def _cancel_if_departed(self) -> None:
        """End a background task that has outlived its room, so that it adds neither load nor errors."""
        if self._device.has_departed:
            raise asyncio.CancelledError

    def _connection(self) -> Connection:
        self._require_presence()
        self._device.has_waited = True
        if self._device.connection is None:
            raise RuntimeError(_NOT_ENTERED)
        return self._device.connection

    def _is_under_load(self) -> bool:
        return self._shared.load_has_begun and not self._device.is_joining

    def _begin_input(self) -> None:
        # Discard earlier events. They can't be the response to this input, and would make the step look too fast.
        if self._device.connection and self._device.steps_without_input:
            self._device.connection.clear_inbox()
        self._device.steps_without_input.clear()

    async def _send(self, answer: Awaitable[Any], *, is_move: bool = True) -> Any:
        self._device.has_waited = True
        self._device.has_tried_to_move |= is_move
        self._begin_input()
        if not self._is_under_load():
            return await answer
        self._shared.meter.counts["inputs begun"] += 1
        began = time.monotonic()
        try:
            result = await answer
        except RefusedError as error:
            self._count_input("refused", began, broke=isinstance(error, ServerError), is_move=is_move)
            self._shared.meter.counts["internal errors"] += isinstance(error, ServerError)
            self._count_error(error, began)
            raise
        except ConnectionError as error:
            self._cancel_if_departed()
            self._count_error(error, began)
            self._count_input("uncertain", began, broke=True, is_move=is_move)
            raise
        except asyncio.CancelledError:
            self._device.cancelled_inputs += 1
            raise
        self._count_input("acknowledged", began, broke=False, is_move=is_move)
        return result

    def _count_redirect(self) -> None:
        self._shared.meter.counts["redirects"] += self._is_under_load()

    def _count_error(self, error: Exception, began: float) -> None:
        if is_error(error):
            self._shared.meter.count_outcome("errors", began, self._device.is_new_error(error))
            self._device.counted_errors.append(error)

    def _count_input(self, outcome: str, began: float, *, broke: bool, is_move: bool) -> None:
        """Count an input's outcome. Inputs interrupted by the end of the load have no outcome and aren't counted."""
        self._shared.meter.counts["sent"] += 1
        self._shared.meter.count_outcome(outcome, began)
        self._device.last_input_unanswered = outcome == "uncertain"
        self._device.was_refused |= outcome == "refused"
        self._device.last_input_failed = broke
        if is_move:
            self._device.last_move_failed = broke
            self._device.last_move_was_refused = outcome == "refused"
            self._device.has_moved |= outcome == "acknowledged"
