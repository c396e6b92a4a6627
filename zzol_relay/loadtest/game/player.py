"""``Player``, which the functions of the test script receive."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any

from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.loadtest.game.browser import Browser, HandshakeHeaders
from zzol_relay.loadtest.game.connection import Connection
from zzol_relay.loadtest.game.outages import Outages
from zzol_relay.loadtest.game.shared import ServerError, Shared, is_error

STEP = "step "
"""In a ``Meter``, the name of each step begins with this."""
ACTIVE_TURN = "active turn"
"""In a ``Meter``, the latency of the turns in which the player has sent something or waited."""

_MAX_STEPS = 50
_READING_METHODS = ("GET", "HEAD")
_NOT_ENTERED = "the player is in no channel yet: first call 'await player.enter(channel, token)'"
_NOT_ASYNC = "watch() takes a plain function: write 'def', not 'async def'"


@dataclasses.dataclass(slots=True)
class Device:
    """The connections of one player. The load test cuts and closes them."""

    target: str
    browser: Browser
    connection: Connection | None = None
    number: int = 0
    outages: Outages = dataclasses.field(default_factory=Outages)
    is_in_doubt: bool = False
    """Its last input got no answer. So the server may be silent, although the connection is open."""
    was_used: bool = False
    """In this turn, the player has sent something that has a reply, or waited for something."""
    has_called_send: bool = False
    """In this turn, the player has called ``Player.send``."""
    last_input_failed: bool = False
    """The last input of this turn got an internal error or no answer, even if the test script has caught that."""
    has_tried_to_move: bool = False
    """In this turn, the player has sent a move. Each input is one, except for a GET or HEAD request."""
    last_move_failed: bool = False
    """As ``last_input_failed``, but a later request that only reads does not change it."""
    has_moved: bool = False
    """The game has accepted a move of this turn."""
    was_refused: bool = False
    """The game has refused an input of this turn, even if the test script has caught that."""
    is_joining: bool = False
    counted_errors: list[BaseException] = dataclasses.field(default_factory=list)
    """The errors of the inputs of this turn. One that also ends the turn must not count twice."""
    cancelled_inputs: int = 0
    """The inputs of this turn that were cancelled before their answer, as by ``asyncio.timeout`` in the test script."""

    async def close(self) -> None:
        if self.connection:
            await self.connection.close()
        await self.browser.close()


class Player:
    """A simulated player. ``zzol-relay loadtest`` passes it to ``join`` and ``play`` of your file.

    ::

        async def play(player):
            with player.step("roll"):
                await player.rpc("roll")
                await player.wait_for("rolled")

    Its methods raise ``RefusedError`` of ``zzol_relay.hub`` if the game refuses, and ``ConnectionError`` without an
    answer. Those that need the WebSocket raise ``RuntimeError`` before ``Player.enter``.
    """

    name: str
    """A name that is unique among all players and runs."""
    seat: int
    """Its number in its room, from 0."""
    room: dict[str, Any]
    """A dict for your own data, shared by the players of a room."""
    headers: dict[str, str]
    """HTTP headers that are sent with each request, and with the handshake of ``enter``."""

    def __init__(self, shared: Shared, device: Device, name: str, seat: int, room: dict[str, Any]) -> None:
        self.name = name
        self.seat = seat
        self.room = room
        self.headers = {}
        self._shared = shared
        self._device = device
        self._next_input_begins_step = False
        self._watcher: Callable[[Any], object] | None = None
        self._own_cookies: dict[str, str] | None = None

    # Cached, so that a file may assign this name itself, on a player or on the class.
    @functools.cached_property
    def number(self) -> int:
        """Its number in the run, from 0. It is unique across rooms and processes, so it can choose a test account."""
        return self._device.number

    @property
    def cookies(self) -> dict[str, str]:
        """A copy of its cookies by name, for example to send a CSRF cookie back as a header."""
        return self._device.browser.cookies() if self._own_cookies is None else self._own_cookies

    @cookies.setter
    def cookies(self, value: dict[str, str]) -> None:
        # A file may keep its own data under this name. That changes nothing in the requests.
        self._own_cookies = value

    async def request(self, method: str, path: str, *, json: Any = None, form: Mapping[str, str] | None = None) -> Any:
        """Send an HTTP request. Redirects are not followed.

        ::

            room = await player.request("POST", "/rooms", json={"host": player.name})

        Args:
            method: The HTTP method.
            path: A path on the host of ``--target``, or a whole URL.
            json: A body to send as JSON.
            form: A body to send as a form.

        Returns:
            The answer's JSON or text.

        Raises:
            RefusedError: The status is 307, 308, or 400 and above. The error's ``code`` has it.
            ConnectionError: There was no answer.
        """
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
        device = self._device
        device.was_used = True
        if device.connection:
            await device.connection.close()
        headers = HandshakeHeaders(device.browser, self.headers)
        device.connection = Connection(
            self._shared,
            self.name,
            self._show,
            target=device.target,
            channel=channel,
            token=token,
            headers=headers,
            outages=device.outages,
        )
        return await device.connection.open()

    async def subscribe(self, channel: str, token: str = "") -> Any:
        """Subscribe to one more channel, on the connection of ``Player.enter``.

        Args:
            channel: The channel to subscribe to.
            token: A token for this channel, if the connection's token does not allow it.

        Returns:
            The snapshot, or None.
        """
        if not isinstance(channel, str) or not isinstance(token, str):
            raise TypeError(f"subscribe() takes two strings, not {type(channel).__name__} and {type(token).__name__}")
        return await self._connection().subscribe(channel, token)

    async def disconnect(self) -> None:
        """Close the WebSocket, and stay disconnected until ``reconnect``. Requests still work."""
        await self._connection().drop()

    async def reconnect(self) -> bool:
        """Reconnect to all channels. ``wait_for`` then gets the events that the player has missed.

        Returns:
            False if the server could not recover them, so that a real client would load its state again.
        """
        connection = self._connection()
        await connection.connect()
        if not connection.is_subscribed:
            raise connection.explain_absence()
        return connection.has_recovered

    async def publish(self, data: Any, *, channel: str | None = None) -> None:
        """Send data to the hub's callback ``publish``, and wait for its answer.

        Args:
            data: What the callback gets.
            channel: As in ``Player.wait_for``.

        Raises:
            RuntimeError: The player is not in that channel.
        """
        await self._send(self._connection().publish(data, channel))

    async def rpc(self, method: str, data: Any = None) -> Any:
        """Call the hub's callback ``rpc``.

        Args:
            method: The name of the call.
            data: Its data.

        Returns:
            The callback's answer.
        """
        return await self._send(self._connection().rpc(method, data))

    async def send(self, data: Any) -> None:
        """Send data to the hub's callback ``send``. There is no reply, so the player does not learn of a refusal.

        It waits only while the player reconnects, or while its socket's buffer is full.

        Args:
            data: What the callback gets.
        """
        device = self._device
        if device.connection is None:
            raise RuntimeError(_NOT_ENTERED)
        device.has_called_send = True
        self._begin_input()
        try:
            await device.connection.send(data)
        except ConnectionError as error:
            if self._is_under_load():
                self._count_error(error)
                device.last_input_failed = True
            raise
        self._shared.meter.counts["sends"] += self._is_under_load()

    async def wait_for(
        self, type: str | None, where: Callable[[Any], object] | None = None, *, channel: str | None = None
    ) -> Any:
        """Wait for the next matching event of a channel. Its other events are skipped.

        ::

            roll = await player.wait_for("rolled", lambda data: data["player"] == player.name)

        Once a step has sent something, events from before that do not count. The events of the player's other channels
        are kept.

        Args:
            type: The event's type. Messages of ``Member.send`` have the type None.
            where: Take only an event for which ``where(data)`` is true.
            channel: By default the channel of ``Player.enter``. Name another if you or the server have subscribed the
                player to it, such as its personal channel.

        Returns:
            The event's data.

        Raises:
            TimeoutError: No such event came within ``--patience`` seconds.
            ConnectionError: None came and the player was disconnected meanwhile, or it was told to load its state
                again.
        """
        return await self._connection().wait_for(type, where, channel)

    def watch(self, function: Callable[[Any], object]) -> None:
        """Call a function for each snapshot, event and message that the player gets from now on.

        ::

            player.watch(lambda data: "deck" not in data)

        It sees all channels, also what ``Player.wait_for`` skips, and the new snapshot after a break. So it can keep
        the player's state, and check that no private data arrives. A later call replaces the function.

        Args:
            function: Called as ``function(data)``. If it raises or returns False, the run fails.

        Raises:
            TypeError: The function is async.
        """
        if not callable(function) or inspect.iscoroutinefunction(function):
            raise TypeError(_NOT_ASYNC)
        self._watcher = function

    @contextlib.contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Measure a ``with`` block. A block that raises counts as failed.

        Args:
            name: The step's row in the report.

        Raises:
            ValueError: There are over 50 different names. Leave rooms and players out of them.
        """
        shared = self._shared
        shared.steps.add(name)
        if len(shared.steps) > _MAX_STEPS:
            raise ValueError(f"there are over {_MAX_STEPS} names of steps; leave rooms and players out of {name!r}")
        key = f"{STEP}{name}"
        # So that the report has the steps in the order in which they begin.
        shared.meter.counts[key] += 1
        shared.meter.counts[f"in a turn {key}"] += not self._device.is_joining
        self._next_input_begins_step = True
        began = time.monotonic()
        try:
            yield
        except Exception:
            shared.meter.counts[f"failed {key}"] += 1
            raise
        seconds = time.monotonic() - began
        shared.meter.took[key].add(seconds)
        if name == "play" and self._device.was_used:
            shared.meter.took[ACTIVE_TURN].add(seconds)

    def _show(self, data: Any) -> None:
        if self._watcher is None:
            return
        try:
            outcome = self._watcher(data)
            # Such as that of "lambda data: look(player, data)". Its checks would never run.
            if inspect.iscoroutine(outcome):
                outcome.close()
                raise TypeError(_NOT_ASYNC)
            # "lambda data: 'deck' not in data" must not pass whatever comes.
            if outcome is False:
                raise AssertionError(f"the function of watch() has returned False for {self.name}")
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            # pytest.fail() raises a BaseException.
            self._shared.on_watch_error(error)

    def _connection(self) -> Connection:
        self._device.was_used = True
        if self._device.connection is None:
            raise RuntimeError(_NOT_ENTERED)
        return self._device.connection

    def _is_under_load(self) -> bool:
        return self._shared.load_has_begun and not self._device.is_joining

    def _begin_input(self) -> None:
        # What came before cannot be the answer, and would make the step look too fast.
        if self._device.connection and self._next_input_begins_step:
            self._device.connection.forget()
        self._next_input_begins_step = False

    async def _send(self, answer: Awaitable[Any], *, is_move: bool = True) -> Any:
        self._device.was_used = True
        self._device.has_tried_to_move |= is_move
        self._begin_input()
        if not self._is_under_load():
            return await answer
        self._shared.meter.counts["inputs begun"] += 1
        try:
            result = await answer
        except RefusedError as error:
            self._count_input("refused", broke=isinstance(error, ServerError), is_move=is_move)
            self._shared.meter.counts["internal errors"] += isinstance(error, ServerError)
            self._count_error(error)
            raise
        except ConnectionError as error:
            self._count_error(error)
            self._count_input("uncertain", broke=True, is_move=is_move)
            raise
        except asyncio.CancelledError:
            self._device.cancelled_inputs += 1
            raise
        self._count_input("acknowledged", broke=False, is_move=is_move)
        return result

    def _count_redirect(self) -> None:
        self._shared.meter.counts["redirects"] += self._is_under_load()

    def _count_error(self, error: Exception) -> None:
        if is_error(error):
            self._shared.meter.counts["errors"] += 1
            self._device.counted_errors.append(error)

    def _count_input(self, outcome: str, *, broke: bool, is_move: bool) -> None:
        """Count an input's outcome. An input that the end of the load cuts off has no outcome, and does not count."""
        self._shared.meter.counts["sent"] += 1
        self._shared.meter.counts[outcome] += 1
        self._device.is_in_doubt = outcome == "uncertain"
        self._device.was_refused |= outcome == "refused"
        self._device.last_input_failed = broke
        if is_move:
            self._device.last_move_failed = broke
            self._device.has_moved |= outcome == "acknowledged"
