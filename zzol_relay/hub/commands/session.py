"""Read one client's messages, rate-limit and run its commands, and turn exceptions into error replies.

Commands run concurrently, so that a slow one doesn't block other commands or pongs. Only commands for the same channel
run in sequence.

A *forwarded* publication goes straight to Redis, without a callback or a task. Forwarded publications don't have to
wait for each other, because the Redis connection preserves their order.
"""

from __future__ import annotations

import asyncio
import time
import weakref
from collections.abc import Callable
from typing import Any

from zzol_relay.base.background.tasks import start_task
from zzol_relay.base.background.user_code import CALLBACK_ERRORS, owned
from zzol_relay.base.errors import BrokerError
from zzol_relay.base.log import get_logger
from zzol_relay.base.telemetry import HubRefused, Observer
from zzol_relay.hub.auth.tokens import ClaimError
from zzol_relay.hub.clients.client import Client, current_command, wait_to_leave
from zzol_relay.hub.clients.keepalive import close_if_late
from zzol_relay.hub.commands.commands import Commands
from zzol_relay.hub.commands.forwarding import Forwarded
from zzol_relay.hub.commands.refusals import INPUTS, Closing, answer_to, closing_after, is_unexpected
from zzol_relay.hub.control.server_subscriptions import ConnectContinuation
from zzol_relay.hub.limits import CommandLimiter, Limits
from zzol_relay.hub.overload.watch import Overload
from zzol_relay.hub.stalls import StallGuard
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, RefusedError, name_of, try_again
from zzol_relay.hub.wire.protocol import Command, Reply, Request, UnreadableCommand

_log = get_logger("zzol_relay.hub")

_UNREADABLE = "the command has invalid JSON or text, such as NaN or half an emoji, or is nested too deeply"
_MAX_DEFERRED_MESSAGES = 8
"""How many maximum-size messages may queue behind a ``connect``. Kept low, as the client isn't authenticated yet."""
# Preallocated, because refusing a command under overload must be cheap.
_OVERLOAD = HubRefused("overload")
_OVERLOADED = {"code": ErrorCode.INTERNAL.value, "message": "the server is overloaded; try again", "temporary": True}


class Session:
    """The command loop of one client. ``connect_fields`` are added to the reply to ``connect``."""

    def __init__(
        self,
        client: Client,
        commands: Commands,
        limits: Limits,
        overload: Overload,
        stall: StallGuard,
        observe: Observer,
        connect_fields: Reply | None,
    ) -> None:
        self._client = client
        self._connect_fields = connect_fields
        self._commands = commands
        self._limits = limits
        self._overload = overload
        self._stall = stall
        self._observe = observe
        self._limiter = CommandLimiter(limits, time.monotonic())
        self._running: dict[asyncio.Task[None], tuple[str, str]] = {}
        """The name and channel of each running command, oldest first."""
        client.command_tasks = self._running
        self._forwarded: dict[Forwarded, str] = {}
        """The channel of each forwarded publication that is waiting for Redis, oldest first."""
        self._awaited: dict[Forwarded, asyncio.Future[None]] = {}
        """A future for each forwarded publication that another command waits for."""
        self._deferred_commands: list[Command] | None = None
        """The commands queued behind a running ``connect``, or None if no ``connect`` is running."""
        self._deferred_bytes = 0
        self._held: list[Command] = []
        """After a stall, an input and the commands behind it. They wait because the user may have been removed."""
        self._logged: tuple[tuple[str, type], ...] = ()
        self._task: asyncio.Task[Any] | None = None
        """The task serving the client, or None once the client has disconnected."""

    async def run(self) -> None:
        """Serve the client until it disconnects. Nothing the client does can make this method raise."""
        client = self._client
        self._task = asyncio.current_task()
        try:
            await client.connection.read(self._on_message)
            while publishing := [task for task, (name, _) in self._running.items() if name == "publish"]:
                # A client may publish and disconnect immediately. Keep its subscriptions until those commands finish,
                # because publishing requires them.
                await asyncio.wait(publishing)
            await wait_to_leave(client)
        finally:
            self._task = None
            for task, (name, _) in self._running.items():
                # Inputs and the subscribe callback have side effects, so let them finish even though the client has
                # disconnected. A join that the callback allows then fails, which calls ``unsubscribe``.
                is_asking = client.closed and task in self._commands.asking_commands
                if name not in INPUTS and not is_asking:
                    task.cancel()
            for member in tuple(client.members.values()):
                member.end()
        if self._running:
            await asyncio.wait(tuple(self._running))

    def _is_ending(self) -> bool:
        return self._task is None or self._task.cancelling() > 0

    def _on_message(self, message: bytes) -> None:
        try:
            self._run_commands(message)
        except Exception:
            _log.exception("a session failed")
            self._client.close(CloseCode.SERVER_ERROR, "the server failed")

    def _run_commands(self, message: bytes) -> None:
        client = self._client
        if client.ignore_messages:
            return
        if len(message) > self._limits.max_message:
            client.close(CloseCode.TOO_BIG, f"over {self._limits.max_message} bytes")
            return
        if self._deferred_commands is not None:
            self._deferred_bytes += len(message)
            if self._deferred_bytes > _MAX_DEFERRED_MESSAGES * self._limits.max_message:
                client.close(CloseCode.FLOOD, "far too many messages")
                return
        try:
            commands = client.codec.decode(message)
        except ValueError:
            commands = []
        if not commands:
            client.close(CloseCode.BAD_REQUEST, "bad request: not the Centrifuge protocol")
        for command in commands:
            if client.ignore_messages:
                return
            self._on_command(command)

    def _on_command(self, command: Command) -> None:
        """Apply the limits and dispatch a command, or defer it if a ``connect`` is still running."""
        client = self._client
        name, request = command.request()
        is_awaited_pong = not command.id and not name and client.pongs < client.pings
        if is_awaited_pong:
            client.note_pong()
            return
        if self._deferred_commands is not None:
            self._defer_until_connected(command, self._deferred_commands)
            return

        is_input = name in INPUTS
        unanswered = len(self._running) + len(self._forwarded) + len(self._held)
        if not self._limiter.allows(is_input, unanswered, time.monotonic()):
            self._refuse_as_too_many(command, name)
            return
        if is_input and client.connected and not self._overload.admit_input(client.id):
            # Inlined, because refusing a command under overload must be cheap.
            self._observe(_OVERLOAD)
            if name == "send":
                self._commands.dropped_sends.overloaded(client.user, time.monotonic())
            elif command.id:
                client.reply({"id": command.id, "error": _OVERLOADED})
            return

        if self._held or (is_input and client.connected and self._stall.is_holding()):
            self._hold(command)
        else:
            self._dispatch(command, name, request)

    def _hold(self, command: Command) -> None:
        self._held.append(command)
        if len(self._held) == 1:
            task = start_task(self._dispatch_after_stall(), name="zzol-relay-hub-command")
            # Count as a publication, so that the subscriptions outlast a client that disconnects meanwhile.
            self._running[task] = "publish", ""
            task.add_done_callback(self._running.pop)

    async def _dispatch_after_stall(self) -> None:
        await self._stall.wait()
        held = self._held
        self._held = []
        self._resume(held, lambda command: self._dispatch(command, *command.request()))

    def _resume(self, commands: list[Command], run: Callable[[Command], None]) -> None:
        try:
            for command in commands:
                if not self._client.ignore_messages:
                    run(command)
        except Exception:
            _log.exception("a session failed")
            self._client.close(CloseCode.SERVER_ERROR, "the server failed")

    def _dispatch(self, command: Command, name: str, request: Request) -> None:
        client = self._client
        # A send has no reply, so it needs no ID. The Java SDK includes one anyway, but doesn't expect a reply.
        if name == "send" and client.connected:
            self._send(command, request)
            return
        is_ordinary = client.connected and command.id and not isinstance(command, UnreadableCommand)
        handle = _HANDLERS.get(name, Session._start) if is_ordinary else Session._on_early_or_faulty
        handle(self, command, name, request)

    def _defer_until_connected(self, command: Command, waiting: list[Command]) -> None:
        waiting.append(command)
        if not self._limiter.has_room_for(len(waiting)):
            self._client.close(CloseCode.FLOOD, "far too many messages")

    def _refuse_as_too_many(self, command: Command, name: str) -> None:
        now = time.monotonic()
        if name == "send" and self._client.connected:
            self._commands.dropped_sends.above_limit(self._client.user, now)
        if command.id:
            self._refuse(command.id, RefusedError("too many requests", ErrorCode.TOO_MANY_REQUESTS, temporary=True))
        if not self._limiter.tolerates_refusal(now, is_input=name in INPUTS, hub_is_late=self._overload.is_late):
            self._client.close(CloseCode.FLOOD, "far too many messages")

    def _on_early_or_faulty(self, command: Command, name: str, request: Request) -> None:
        """Handle a command that arrives before the client is connected, has no ID, or is unreadable."""
        if not command.id:
            # A command with neither an ID nor a name is just an extra pong, so ignore it.
            if name:
                self._client.close(CloseCode.BAD_REQUEST, "bad request: connect first, and give commands an id")
        elif name != "connect" and not self._client.connected:
            # Clients pipeline subscriptions behind a connect, which may fail. They resend them with the next connect.
            self._refuse(command.id, try_again("connect first"))
        elif isinstance(command, UnreadableCommand):
            self._refuse(command.id, RefusedError(_UNREADABLE, ErrorCode.BAD_REQUEST))
        else:
            self._connect(command.id, request)

    def _on_second_connect(self, command: Command, name: str, request: Request) -> None:
        self._client.close(CloseCode.BAD_REQUEST, "bad request: already connected")

    def _on_unknown(self, command: Command, name: str, request: Request) -> None:
        self._refuse(command.id, RefusedError("this command is not supported", ErrorCode.METHOD_NOT_FOUND))

    def _on_publish(self, command: Command, name: str, request: Request) -> None:
        """Forward a publication immediately, or start a task if it must await the application or another command."""
        if self._commands.forwards(request.channel):
            must_wait = self._running and self._last_task(request.channel) is not None
            if not must_wait:
                self._forward(command.id, request)
                return
        self._start(command, name, request)

    def _connect(self, id_: int, request: Request) -> None:
        """Run ``connect``. Later commands depend on its outcome, so they wait unless it completes at once."""
        client = self._client

        def answer(result: Any) -> None:
            client.reply({"id": id_, "connect": result | (self._connect_fields or {})})

        try:
            continuation = self._commands.connect(client, request, answer)
            client.flush()
        except Exception as error:
            self._failed(id_, "connect", error)
            return
        if continuation is not None:
            client.handshake_timeout_closing = None
            self._deferred_commands = []
            task = start_task(self._finish_connect(id_, continuation), name="zzol-relay-hub-command")
            self._running[task] = "connect", ""
            task.add_done_callback(self._running.pop)

    async def _finish_connect(self, id_: int, continuation: ConnectContinuation) -> None:
        task = asyncio.current_task()
        assert task is not None
        current_command.set(weakref.ref(task))
        try:
            with owned(self._is_ending):
                await continuation()
        except asyncio.CancelledError as error:
            if not self._is_ending():
                self._log_once("connect", error, timed_out=False)
            # Usually the client has disconnected, but identify() may also have awaited something that was canceled.
            if not self._client.closed:
                self._client.close(CloseCode.SERVER_ERROR, "the server failed")
            raise
        except Exception as error:
            self._failed(id_, "connect", error, timed_out=isinstance(error, TimeoutError))
            # Check the handshake timeout now. Otherwise an unauthenticated client could keep its connection open
            # forever by sending one slow connect after another.
            close_if_late(self._client, self._limits)
        waiting = self._deferred_commands or []
        self._deferred_commands = None
        self._resume(waiting, self._on_command)
        if self._deferred_commands is None:
            self._deferred_bytes = 0

    def _send(self, command: Command, request: Request) -> None:
        """Run a ``send`` command. It has no reply, so errors aren't reported to the client."""
        try:
            if isinstance(command, UnreadableCommand):
                raise RefusedError(_UNREADABLE, ErrorCode.BAD_REQUEST)
            self._commands.send(self._client, request)
        except (RefusedError, BrokerError) as error:
            _log.debug("a message was refused", extra={"command": "send", "error": type(error).__name__})
            reason = name_of(ErrorCode, error.code) if isinstance(error, RefusedError) else "internal"
            self._observe(HubRefused(reason))
        except CALLBACK_ERRORS as error:
            self._log_once("send", error, timed_out=False)
            self._observe(HubRefused("internal"))

    def _forward(self, id_: int, request: Request) -> Forwarded | None:
        try:
            forwarded = self._commands.forward(self._client, request, id_, self._on_forwarded)
        except CALLBACK_ERRORS as error:
            self._failed(id_, "publish", error)
            return None
        self._forwarded[forwarded] = request.channel
        return forwarded

    async def _forward_and_wait(self, id_: int, request: Request, deadline: float) -> None:
        """Forward a publication that has waited for another command, such as its subscription."""
        forwarded = self._forward(id_, request)
        if forwarded is not None:
            await asyncio.wait((self._end_of(forwarded),), timeout=deadline - asyncio.get_running_loop().time())
            if not forwarded.done():
                forwarded.set_exception(TimeoutError())

    def _on_forwarded(self, forwarded: Forwarded, error: Exception | None) -> None:
        del self._forwarded[forwarded]
        if error is None:
            self._client.acknowledge({"id": forwarded.id, "publish": {}})
        else:
            timed_out = isinstance(error, TimeoutError)
            self._failed(forwarded.id, "publish", error, timed_out=timed_out, may_have_acted=timed_out)
        if forwarded in self._awaited:
            self._awaited.pop(forwarded).set_result(None)

    def _end_of(self, forwarded: Forwarded) -> asyncio.Future[None]:
        return self._awaited.setdefault(forwarded, asyncio.get_running_loop().create_future())

    def _last_task(self, channel: str) -> asyncio.Task[None] | None:
        for task, (_, its_channel) in reversed(self._running.items()):
            if its_channel == channel:
                return task
        return None

    def _last_command(self, channel: str) -> asyncio.Future[None] | None:
        """Return a future that completes once the channel's pending commands finish, or None if there are none."""
        task = self._last_task(channel)
        if task is not None:
            return task
        forwarded = [each for each, its_channel in self._forwarded.items() if its_channel == channel]
        return self._end_of(forwarded[-1]) if forwarded else None

    def _start(self, command: Command, name: str, request: Request) -> None:
        """Start a task that runs the ``Commands`` method called ``name``."""
        previous = self._last_command(request.channel) if request.channel else None
        task = start_task(self._execute(command.id, name, request, previous), name="zzol-relay-hub-command")
        self._running[task] = name, request.channel
        task.add_done_callback(self._running.pop)

    async def _execute(self, id_: int, name: str, request: Request, previous: asyncio.Future[None] | None) -> None:
        client = self._client
        timeout = asyncio.timeout(self._limits.command_timeout)
        if previous is not None:
            await asyncio.wait((previous,))
        if name == "publish" and self._commands.forwards(request.channel):
            await self._forward_and_wait(id_, request, timeout.when() or 0.0)
            return
        task = asyncio.current_task()
        assert task is not None
        current_command.set(weakref.ref(task))
        try:
            async with timeout:
                execute = getattr(self._commands, name)
                command = execute(client, request, lambda result: client.reply({"id": id_, name: result}))
                if name == "subscribe":
                    # Only subscribe awaits again after the application's callback returns, so only it needs protection
                    # from stray cancellations that the callback leaves behind.
                    with owned(lambda: timeout.expired() or self._is_ending()):
                        await command
                else:
                    await command
        except asyncio.CancelledError as error:
            # Even a stray cancellation (one that the hub didn't request) ends the task, but the client needs a reply.
            if timeout.expired():
                self._failed(id_, name, TimeoutError(), timed_out=True, may_have_acted=name in INPUTS)
            elif not self._is_ending():
                self._failed(id_, name, error, may_have_acted=name in INPUTS)
            raise
        except Exception as error:
            self._failed(id_, name, error, timed_out=timeout.expired(), may_have_acted=name in INPUTS)

    def _failed(
        self, id_: int, name: str, error: BaseException, *, timed_out: bool = False, may_have_acted: bool = False
    ) -> None:
        if is_unexpected(error):
            self._log_once(name, error, timed_out)
        elif isinstance(error, BrokerError):
            _log.debug("a command needs Redis, which is unavailable", extra={"command": name, "error": str(error)})
        elif isinstance(error, ClaimError):
            self._commands.warnings.token(error)
        answer = answer_to(name, error, may_have_acted=may_have_acted)
        if name == "connect":
            self._client.handshake_timeout_closing = closing_after(answer)
        if isinstance(answer, Closing):
            self._client.close(answer.code, answer.reason)
        else:
            self._refuse(id_, answer)

    def _log_once(self, name: str, error: BaseException, timed_out: bool) -> None:
        """Log each kind of failure once per client, so that a client cannot flood the log. Metrics count them all."""
        if (name, type(error)) in self._logged:
            return
        self._logged += ((name, type(error)),)
        if timed_out:
            _log.warning("a command took longer than Limits.command_timeout", extra={"command": name})
        else:
            _log.error("a command failed", extra={"command": name}, exc_info=error)

    def _refuse(self, id_: int, refusal: RefusedError) -> None:
        self._observe(HubRefused(name_of(ErrorCode, refusal.code)))
        error = {"code": refusal.code, "message": str(refusal), "temporary": refusal.temporary}
        self._client.reply({"id": id_, "error": error})


_HANDLERS: dict[str, Callable[[Session, Command, str, Request], None]] = {
    "publish": Session._on_publish,
    "connect": Session._on_second_connect,
    "": Session._on_unknown,
}
"""Special handlers for a connected client, keyed by command name. Other commands go to ``Session._start``."""
