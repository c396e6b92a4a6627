"""``python -m game_server.demo``: bots play through an outage of Redis, and a verdict says whether any event was lost.

It starts a private database and Redis, game servers, and simulated players. With MySQL there are two servers, and the
players of each room are spread over them. Redis is killed and comes back empty. Ends with exit code 1 if an event was
lost, sent twice, or out of order. In a terminal you can play yourself afterwards.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from typing import Any

import msgspec
from rich.console import Console
from sqlalchemy import Engine

from game_server.demo import report
from game_server.demo.bot_runner import BotRunner, game_servers
from game_server.demo.bots import Bot
from game_server.demo.evidence import StreamEntry, read_last_entries, read_rows, read_stream
from game_server.demo.verdict import Verdict, judge
from game_server.tables import create_engine, migrate_game
from zzol_relay import EmbeddedServiceError, Settings, migrate
from zzol_relay.embedded import RedisServer, StartedDatabase, start_database

__all__ = ["main"]

_SHARDS = 4
# Short games, so that the outage comes in the middle of them.
_SHORT_RULES = {
    "score_board": 600,
    "roulette": 600,
    "games": {
        "cards": {"intro": 400, "round": 2_000, "reveal": 600},
        "racing": {"countdown": 500, "length": 200, "limit": 4_000},
    },
}
_FINISH_TIMEOUT = 25.0
_WAIT_FOR_PEOPLE = 20.0
_BOT_NAMES = ("Mocha", "Latte", "Cortado")


def _parse(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m game_server.demo",
        description="Bots play while Redis is killed and comes back empty. A verdict says whether any event was lost.",
    )
    parser.add_argument(
        "--db",
        choices=("auto", "mysql", "sqlite"),
        default=os.environ.get("DB") or "auto",
        help="mysql: a private MariaDB or MySQL from PATH; auto: SQLite if there is none (default: $DB, or auto)",
    )
    parser.add_argument("--rooms", type=int, default=6, help="the number of rooms at the beginning")
    parser.add_argument("--players", type=int, default=4, help="the number of players in a room, 2 to 9")
    parser.add_argument("--before", type=float, default=6.0, help="seconds of play before the outage")
    parser.add_argument("--outage", type=float, default=5.0, help="seconds without Redis")
    parser.add_argument("--after", type=float, default=4.0, help="seconds of play after the outage")
    parser.add_argument("--instances", type=int, help="the number of game servers (default: 2; with SQLite always 1)")
    parser.add_argument(
        "--serve",
        action=argparse.BooleanOptionalAction,
        default=sys.stdout.isatty(),
        help="at the end, leave a game running for your browser (default: in a terminal)",
    )
    parser.add_argument("--port", type=int, default=8080, help="the port for your browser; 0 takes a free one")
    parser.add_argument("--host", default="127.0.0.1", help="the address for your browser; 0.0.0.0 lets phones in")
    parser.add_argument("--json", action="store_true", help="print only the verdict, as JSON")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the players' random choices")
    arguments = parser.parse_args(argv)
    if not 2 <= arguments.players <= 9 or arguments.rooms < 1:
        parser.error("use at least one room, and 2 to 9 players")
    return arguments


@dataclasses.dataclass(slots=True)
class _Demo:
    """The play with the outage."""

    arguments: argparse.Namespace
    console: Console
    engine: Engine
    redis: RedisServer
    runner: BotRunner
    outage_hosts: list[Bot] = dataclasses.field(default_factory=list)
    erased: list[StreamEntry] = dataclasses.field(default_factory=list)
    started: float = dataclasses.field(default_factory=time.monotonic)
    recovered_in: float = 0.0

    async def play_normally(self) -> None:
        """Create rooms and play in them while everything works."""
        self.console.print(report.heading("Both paths, everything healthy"))
        playing = asyncio.create_task(self._watch(self.arguments.before))
        for _ in range(self.arguments.rooms):
            await self._open_room()
        while not playing.done():
            await asyncio.wait((playing,), timeout=1.0)
            if not playing.done():
                await self._open_room()
        await playing

    async def play_without_redis(self) -> None:
        """Kill Redis, and go on creating rooms."""
        seconds = self.arguments.outage
        self.console.print(report.heading(f"Redis is killed for {seconds:g} s; rooms go on being created"))
        self.erased = await asyncio.to_thread(read_last_entries, self.redis.url, _SHARDS)
        await asyncio.to_thread(self.redis.kill)
        playing = asyncio.create_task(self._watch(seconds))
        while not playing.done() or len(self.outage_hosts) < 3:
            self.outage_hosts.append(await self.runner.add_host())
            await asyncio.wait((playing,), timeout=0.25)
        await playing

    async def recover(self) -> None:
        """Start Redis again without its data, and play in the rooms that were created meanwhile."""
        waiting = await asyncio.to_thread(self._unpublished)
        lost = sum(entry.sequence is not None for entry in self.erased)
        self.console.print(
            report.heading(f"Redis is back, EMPTY; {lost} recorded events are gone, {waiting} more wait")
        )
        await asyncio.to_thread(self.redis.start)
        started, started_at = time.monotonic(), time.time() * 1000
        await _until(lambda: all(host.room for host in self.outage_hosts), 15.0)
        self.recovered_in = time.monotonic() - started
        for line in report.outage_rooms(self.outage_hosts, started_at):
            self.console.print(line)
        for host in self.outage_hosts:
            self.runner.play(host, [await self.runner.add_guest(host.code)], rounds=1)
        await self._watch(self.arguments.after)

    async def judge(self) -> Verdict:
        """Let all rooms end, wait until no events are on their way, and compare the evidence."""
        bots = self.runner.bots
        await self.runner.finish(_FINISH_TIMEOUT)
        await _until(lambda: all(_is_recorded(bot.room) for bot in bots), 10.0)
        deadline = time.monotonic() + 10.0
        while await asyncio.to_thread(self._unpublished) and time.monotonic() < deadline:
            await asyncio.sleep(0.05)
        await _until_silent(bots)
        rows = await asyncio.to_thread(read_rows, self.engine)
        entries = await asyncio.to_thread(read_stream, self.redis.url, _SHARDS)
        return judge(rows, entries, bots, self.erased)

    async def _open_room(self) -> None:
        host = await self.runner.add_host()
        guests = [await self.runner.add_guest(host.code) for _ in range(self.arguments.players - 1)]
        self.runner.play(host, guests)

    async def _watch(self, seconds: float) -> None:
        """Print a line each second."""
        self.console.print(report.second_header())
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            since = time.time() * 1000
            await asyncio.sleep(min(1.0, left))
            waiting = await asyncio.to_thread(self._unpublished)
            clock = time.monotonic() - self.started
            self.console.print(report.second(self.runner.bots, since, clock, waiting, self.redis.running))

    def _unpublished(self) -> int:
        return sum(row.status != "PUBLISHED" for row in read_rows(self.engine).outbox)


def _is_recorded(room: dict[str, Any]) -> bool:
    return room.get("recorded", False) and all(result["recorded"] for result in room["results"])


async def _until(condition: Callable[[], bool], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(0.02)


async def _until_silent(bots: list[Bot]) -> None:
    """Wait until no client has got anything for half a second, but not longer than 5 s."""
    deadline = time.monotonic() + 5.0
    before = -1
    while time.monotonic() < deadline:
        now = sum(len(bot.log) for bot in bots)
        if now == before:
            return
        before = now
        await asyncio.sleep(0.5)


async def _play(arguments: argparse.Namespace, console: Console, database: StartedDatabase, redis: RedisServer) -> bool:
    """Returns whether no event was lost, sent twice, or out of order."""
    engine = create_engine(database.url)
    await asyncio.to_thread(migrate, engine, settings=Settings.load({}))
    await asyncio.to_thread(migrate_game, engine)
    sqlite = database.kind == "sqlite"
    instances = 1 if sqlite else arguments.instances or 2
    options = ("--shards", str(_SHARDS), "--retention", "0", "--rules", msgspec.json.encode(_SHORT_RULES).decode())
    async with game_servers(instances, database.url, redis.url, *options) as urls:
        console.print(report.servers("SQLite" if sqlite else database.description, redis.version, urls))
        runner = BotRunner(urls, arguments.seed)
        demo = _Demo(arguments, console, engine, redis, runner)
        try:
            await demo.play_normally()
            await demo.play_without_redis()
            await demo.recover()
            verdict = await demo.judge()
        finally:
            await runner.stop()
    figures = report.figures(runner.bots, demo.outage_hosts)
    if arguments.json:
        details = {"database": database.kind, "instances": instances, "recovered_in_s": round(demo.recovered_in, 3)}
        summary = {"ok": verdict.ok, **dataclasses.asdict(verdict), **figures, **details}
        sys.stdout.write(msgspec.json.encode(summary).decode() + "\n")
    else:
        for part in report.conclusion(verdict, figures):
            console.print(part)
    engine.dispose()
    return verdict.ok


async def _serve_people(
    arguments: argparse.Namespace, console: Console, database: StartedDatabase, redis: RedisServer
) -> None:
    """Leave a game running for browsers. There is always a room with bots to join."""
    seed = arguments.seed
    options = ("--shards", str(_SHARDS), "--host", arguments.host)
    async with game_servers(1, database.url, redis.url, *options, port=arguments.port) as (server,):
        url = server.replace("//0.0.0.0:", f"//{_own_address()}:")
        console.print(f"\n[bold]Play: open {url}[/]  Ctrl-C ends it.")
        console.print("For a second player on this machine, open a private window.", style="dim")
        if arguments.host == "127.0.0.1":
            console.print("To let phones in, use DEMO_ARGS='--host 0.0.0.0' and this machine's address.", style="dim")
        while True:
            seed += 100
            runner = BotRunner([server], seed, _BOT_NAMES)
            try:
                host = await runner.add_host()
                guests = [await runner.add_guest(host.code) for _ in _BOT_NAMES[1:]]
                console.print(f"A room of bots waits for you, and begins in {_WAIT_FOR_PEOPLE:g} s: {url}{host.code}")
                sys.stdout.flush()
                await _wait_for_people(host)
                runner.play(host, guests)
                await runner.finish(300.0)
            finally:
                await runner.stop()


def _own_address() -> str:
    """The address of this machine in its network. Connecting a UDP socket sends nothing."""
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


async def _run(arguments: argparse.Namespace, console: Console) -> int:
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    # It saves nothing, so it is empty after the kill.
    redis = RedisServer()
    await asyncio.to_thread(redis.start)
    database = await asyncio.to_thread(start_database, "sqlite" if arguments.db == "sqlite" else None)
    with database:
        try:
            if database.kind == "sqlite":
                if arguments.db == "mysql":
                    raise EmbeddedServiceError(database.description)
                console.print(report.sqlite_notice(arguments.db == "sqlite"))
            ok = await _play(arguments, console, database, redis)
            if arguments.serve:
                with contextlib.suppress(asyncio.CancelledError):
                    await _serve_people(arguments, console, database, redis)
            return 0 if ok else 1
        finally:
            redis.stop()


def main(argv: list[str] | None = None) -> int:
    """Run the demo. Returns the exit code."""
    arguments = _parse(argv)
    console = Console(quiet=arguments.json, highlight=False, soft_wrap=False)
    try:
        return asyncio.run(_run(arguments, console))
    except EmbeddedServiceError as error:
        sys.stderr.write(f"{error}\n")
        return 2
    except asyncio.CancelledError:
        return 130


if __name__ == "__main__":
    sys.exit(main())
