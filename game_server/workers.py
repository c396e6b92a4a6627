"""Run several server processes on one port (``--workers``), and handle shutdown.

The kernel distributes connections among the processes (SO_REUSEPORT). The parent only supervises: it restarts workers
that exit, and stops them all when it shuts down.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import os
import secrets
import signal
import socket
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

__all__ = ["exit_if_late", "new_key", "run_workers", "stop_on_signals", "stop_with_parent", "url"]

_log = logging.getLogger("game_server")

_PARENT_PIPE = "GAME_PARENT_PIPE"
_STOP_TIMEOUT = 25.0
_RESTART_PAUSE = 1.0


def url(host: str, port: int) -> str:
    """The address to open in a browser."""
    return f"http://[{host}]:{port}/" if ":" in host else f"http://{host}:{port}/"


def new_key() -> str:
    """A random key to sign tokens with."""
    return secrets.token_urlsafe(32)


def stop_on_signals() -> asyncio.Event:
    """Return an event that is set on SIGTERM or SIGINT."""
    stopping = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    return stopping


def exit_if_late(seconds: float) -> None:
    """Force this process to exit if it is still running after ``seconds``."""

    def end() -> None:
        _log.error(
            "shutdown timed out, so this process is exiting now; other processes will take over its pending events"
        )
        os._exit(1)

    timer = threading.Timer(seconds, end)
    timer.daemon = True
    timer.start()


def stop_with_parent(stopping: asyncio.Event) -> None:
    """In a worker: set ``stopping`` when the parent process is gone, even if it was killed."""
    if not os.environ.get(_PARENT_PIPE):
        return
    loop = asyncio.get_running_loop()

    def wait() -> None:
        # The parent never writes, so this returns when the parent ends. sys.stdin.read() would hold a lock that
        # Python needs to exit.
        os.read(sys.stdin.fileno(), 1)
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(stopping.set)

    threading.Thread(target=wait, name="game-parent", daemon=True).start()


async def run_workers(arguments: argparse.Namespace, argv: Sequence[str]) -> int:
    """Run ``arguments.workers`` processes until shutdown. Return 0 if they all stop cleanly, or 1 otherwise.

    ``argv`` is this process's command line, which is passed on to the workers.
    """
    if not hasattr(socket, "SO_REUSEPORT"):
        raise SystemExit("this platform cannot share a port (SO_REUSEPORT); run several servers behind a proxy instead")
    stopping = stop_on_signals()
    environment = {**os.environ, _PARENT_PIPE: "1"}
    key_file = os.environ.get("GAME_TOKEN_KEY_FILE")
    if key_file and os.path.exists(key_file):
        # The workers run in another directory.
        environment["GAME_TOKEN_KEY_FILE"] = str(Path.cwd() / key_file)
    if not os.environ.get("GAME_TOKEN_KEY") and not key_file:
        # Every worker must accept the tokens of the others.
        _log.warning("GAME_TOKEN_KEY is not set, so players cannot rejoin after a restart or through another machine")
        environment["GAME_TOKEN_KEY"] = new_key()
    # This socket never listens. It keeps the port reserved while workers restart.
    family = socket.AF_INET6 if ":" in arguments.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reserved.bind((arguments.host, arguments.port))
        port = int(reserved.getsockname()[1])
        ready = [asyncio.Event() for _ in range(arguments.workers)]
        workers = [
            asyncio.create_task(_keep_running(_command(arguments, argv, number, port), environment, event, stopping))
            for number, event in enumerate(ready)
        ]
        all_ready = asyncio.gather(*(event.wait() for event in ready))
        stopped = asyncio.create_task(stopping.wait())
        await asyncio.wait((all_ready, stopped), return_when=asyncio.FIRST_COMPLETED)
        if not stopping.is_set():
            print(f"game_server: {url(arguments.host, port)}", flush=True)
            await stopped
        all_ready.cancel()
        await asyncio.gather(all_ready, return_exceptions=True)
        return max(await asyncio.gather(*workers))


def _command(arguments: argparse.Namespace, argv: Sequence[str], number: int, port: int) -> list[str]:
    own = ["--workers", "1", "--port", str(port), "--reuse-port"]
    if arguments.probe_port is not None:
        own += ["--probe-port", str(arguments.probe_port + number)]
    if arguments.name is not None:
        own += ["--name", f"{arguments.name}-{number}"]
    # If an option is given twice, the last one counts.
    return [sys.executable, "-m", "game_server", *argv, *own]


async def _keep_running(
    command: Sequence[str], environment: dict[str, str], ready: asyncio.Event, stopping: asyncio.Event
) -> int:
    while not stopping.is_set():
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            cwd=Path(__file__).resolve().parents[1],
            env=environment,
            # Ctrl-C reaches only the parent, which then stops the workers.
            start_new_session=True,
        )
        ended = asyncio.create_task(process.wait())
        reading = asyncio.create_task(_wait_until_ready(process, ready))
        stopped = asyncio.create_task(stopping.wait())
        await asyncio.wait((ended, stopped), return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if not ended.done():
            process.terminate()
            try:
                async with asyncio.timeout(_STOP_TIMEOUT):
                    await asyncio.shield(ended)
            except TimeoutError:
                process.kill()
                await ended
        await reading
        if stopping.is_set():
            return 0 if ended.result() == 0 else 1
        _log.error("worker %d ended with code %s; starting another one", process.pid, ended.result())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_RESTART_PAUSE):
                await stopping.wait()
    return 0


async def _wait_until_ready(process: asyncio.subprocess.Process, ready: asyncio.Event) -> None:
    assert process.stdout is not None
    while line := await process.stdout.readline():
        if line.startswith(b"game_server: "):
            ready.set()
