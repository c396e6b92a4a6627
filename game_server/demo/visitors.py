"""The last stage of the demo: serve the game and the dashboard to browsers until the user presses Ctrl-C."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import errno
import shlex
import socket
import sys
from collections.abc import Mapping
from importlib.util import find_spec

from rich.console import Console

from game_server.demo import report
from game_server.demo.bot_runner import BotRunner, socket_url
from game_server.demo.bots import Bot
from game_server.demo.processes import dashboard, game_servers

__all__ = ["has_dashboard", "serve_visitors"]

_WAIT_FOR_PEOPLE = 20.0
_BOT_NAMES = ("Mocha", "Latte", "Cortado")
_DASHBOARD_MODULES = ("itsdangerous", "jinja2", "starlette", "uvicorn")
_LOAD_TEST_MODULES = (*_DASHBOARD_MODULES, "aiohttp", "centrifuge", "psutil", "pygal")
_DRAIN_SECONDS = 150
"""How long the load test waits for its rooms to finish. A full-length game can take up to 137 seconds."""


def has_dashboard() -> bool:
    """Return whether the ``dashboard`` extra is installed."""
    return all(map(find_spec, _DASHBOARD_MODULES))


async def serve_visitors(
    arguments: argparse.Namespace, console: Console, variables: Mapping[str, str], shards: int, failed_room: str | None
) -> None:
    """Serve until canceled. ``failed_room`` is the join code of the room whose result is a dead letter, if any."""
    options = ("--shards", str(shards), "--host", arguments.host)
    port = _usable_port(arguments.host, arguments.port, console)
    async with (
        game_servers(1, variables, *options, port=port) as (server,),
        dashboard(variables) if has_dashboard() else contextlib.nullcontext() as dashboard_url,
    ):
        url = server.replace("//0.0.0.0:", f"//{_own_address()}:") if "//0.0.0.0:" in server else server
        local_url = server.replace("//0.0.0.0:", "//127.0.0.1:")
        console.print(report.heading("Your turn", "The demo keeps running until you press Ctrl-C.\n"))
        _show_game(console, url, arguments.host)
        _show_dashboard(console, dashboard_url, failed_room)
        _show_load_test(console, local_url)
        console.print()
        await _host_rooms(console, local_url, url, arguments.seed)


def _usable_port(host: str, port: int, console: Console) -> int:
    """Return ``port``, or 0 (any free port) if another program listens on it."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, port), family=family).close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            console.print(f"\nAnother program is using port {port}, so the game will use a different one.")
            return 0
    return port


def _show_game(console: Console, url: str, host: str) -> None:
    console.print(f"[bold]Play:[/] open {url}")
    console.print("To add a second player on this machine, use a private browser window.", style="dim")
    if host == "127.0.0.1":
        console.print("To play on phones, restart with: make demo DEMO_ARGS='--host 0.0.0.0'", style="dim")


def _show_dashboard(console: Console, url: str | None, failed_room: str | None) -> None:
    if url is None:
        console.print("\nTo get the dashboard too, run: pip install -e '.[dashboard]'", markup=False)
        return
    console.print(f"\n[bold]Dashboard:[/] open {url} (reachable only from this machine)")
    if failed_room is not None:
        console.print(f'Under "Dead letters", replay the failed result from room {failed_room} to save it.')


def _show_load_test(console: Console, url: str) -> None:
    if not all(map(find_spec, _LOAD_TEST_MODULES)):
        console.print("\nTo load-test the game too, run: pip install -e '.[loadtest]'", markup=False)
        return
    command = [sys.executable, "-m", "loadtest", "run", "--target", socket_url(url), "--drain", str(_DRAIN_SECONDS)]
    console.print("\n[bold]Load test:[/] run this command in a second terminal. It takes a minute or two.")
    # Keep the command on one line, so that it can be pasted.
    console.print(shlex.join(command), markup=False, soft_wrap=True)


async def _host_rooms(console: Console, server: str, url: str, seed: int) -> None:
    """Open one room of bots after another, so that a visitor has someone to play with."""
    while True:
        seed += 100
        runner = BotRunner([server], seed, _BOT_NAMES)
        try:
            host = await runner.add_host()
            guests = [await runner.add_guest(host.code) for _ in _BOT_NAMES[1:]]
            console.print(f"To play against bots, join within {_WAIT_FOR_PEOPLE:g} seconds: {url}{host.code}")
            sys.stdout.flush()
            await _wait_for_people(host)
            runner.play(host, guests)
            await runner.finish(300.0)
        finally:
            await runner.stop()


def _own_address() -> str:
    """Return this machine's address on the local network, falling back to loopback.

    Connecting a UDP socket makes the OS choose a source address without sending any packets.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        probe.connect(("192.0.2.1", 9))
        return str(probe.getsockname()[0])
    return "127.0.0.1"


async def _wait_for_people(host: Bot) -> None:
    await asyncio.sleep(_WAIT_FOR_PEOPLE)
    with contextlib.suppress(TimeoutError):
        await host.until(
            lambda room: all(one["ready"] or one["host"] for one in room["players"][len(_BOT_NAMES) :]), 120.0
        )
