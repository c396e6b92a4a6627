"""Run the demo's child processes: the game servers and the dashboard."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

from game_server.workers import new_key

__all__ = ["dashboard", "game_servers"]

_ROOT = Path(__file__).resolve().parents[2]
_START_TIMEOUT = 120.0
_STOP_TIMEOUT = 15.0


@contextlib.asynccontextmanager
async def game_servers(
    count: int, variables: Mapping[str, str], *arguments: str, port: int = 0
) -> AsyncIterator[list[str]]:
    """Run ``count`` game servers with these extra environment variables, and yield their URLs."""
    environment = {**os.environ, **variables, "GAME_TOKEN_KEY": new_key()}
    common = ("game_server", "--port", str(port), "--log-level", "CRITICAL", *arguments)
    commands = [(*common, "--name", f"game-{number}") for number in range(1, count + 1)]
    async with _running("a game server", commands, environment) as urls:
        yield urls


@contextlib.asynccontextmanager
async def dashboard(variables: Mapping[str, str]) -> AsyncIterator[str]:
    """Run ``zzol-relay dashboard`` on a free port, and yield its URL. It has no login, so it must stay on loopback."""
    command = (
        *("zzol_relay", "--log-level", "error", "dashboard"),
        *("--host", "127.0.0.1", "--port", "0", "--no-auth"),
        # This event contains the room's secret, which determines the hidden cards.
        *("--hide-type", "room.created"),
    )
    async with _running("the dashboard", [command], {**os.environ, **variables}) as (url,):
        yield url


@contextlib.asynccontextmanager
async def _running(
    name: str, commands: Sequence[Sequence[str]], environment: Mapping[str, str]
) -> AsyncIterator[list[str]]:
    """Run each command with ``python -m`` and yield the URLs printed at the end of their first output lines."""
    processes: list[asyncio.subprocess.Process] = []
    try:
        urls = []
        for command in commands:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", *command),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                cwd=_ROOT,
                env=environment,
            )
            processes.append(process)
            assert process.stdout is not None
            async with asyncio.timeout(_START_TIMEOUT):
                line = (await process.stdout.readline()).decode()
            if "http://" not in line:
                raise RuntimeError(f"{name} exited during startup")
            urls.append(line.split()[-1])
        yield urls
    finally:
        await asyncio.gather(*(_stop(process) for process in processes))


async def _stop(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.terminate()
    try:
        async with asyncio.timeout(_STOP_TIMEOUT):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()
