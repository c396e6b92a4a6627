"""``python -m game_server.demo``: bots play through a Redis outage and a dead letter.

The demo starts a private database, Redis, game servers and simulated players. With MySQL, each room's players are
spread over two servers by default. The demo kills Redis and restarts it without its data. It then turns a minigame
result into a dead letter and replays it.

The exit code is 1 if the verdict reports a fault, such as a lost, duplicated or reordered event, or if the dead letter
act fails. When run in a terminal, the demo goes on to serve the game and the dashboard.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Any

import msgspec
from rich.console import Console
from sqlalchemy import Engine

from game_server.demo import report
from game_server.demo.bot_runner import BotRunner
from game_server.demo.bots import Bot
from game_server.demo.dead_letter import SHORT_RETRIES, ActError, DeadLetterAct, Outcome
from game_server.demo.evidence import StreamEntry, read_last_entries, read_rows, read_stream
from game_server.demo.processes import game_servers
from game_server.demo.verdict import Verdict, judge
from game_server.demo.visitors import has_dashboard, serve_visitors
from game_server.tables import create_engine, migrate_game
from zzol_relay import EmbeddedServiceError, Relay, Settings, migrate
from zzol_relay.embedded import RedisServer, StartedDatabase, start_database

__all__ = ["main"]

_SHARDS = 4
# Shorten the games so that they are well under way when the outage begins.
_SHORT_RULES = {
    "score_board": 600,
    "roulette": 600,
    "games": {
        "cards": {"intro": 400, "round": 2_000, "reveal": 600},
        "racing": {"countdown": 500, "length": 200, "limit": 4_000},
    },
}
_FINISH_TIMEOUT = 25.0


def _parse(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m game_server.demo",
        description="Bots play while Redis is killed and restarted without its data. A game result then becomes a dead"
        " letter and is replayed. The final verdict reports whether any event was lost.",
    )
    parser.add_argument(
        "--db",
        choices=("auto", "mysql", "sqlite"),
        default=os.environ.get("DB") or "auto",
        help="mysql starts a temporary MariaDB or MySQL server from PATH; auto does too, but uses SQLite if neither is"
        " installed (default: $DB, or auto)",
    )
    parser.add_argument("--rooms", type=int, default=6, help="the number of rooms to start with")
    parser.add_argument("--players", type=int, default=4, help="the number of players in a room, 2 to 9")
    parser.add_argument("--before", type=float, default=6.0, help="seconds of play before the outage")
    parser.add_argument("--outage", type=float, default=5.0, help="seconds for which Redis is down")
    parser.add_argument("--after", type=float, default=4.0, help="seconds of play after the outage")
    parser.add_argument("--instances", type=int, help="the number of game servers (default: 2; with SQLite always 1)")
    parser.add_argument(
        "--serve",
        action=argparse.BooleanOptionalAction,
        default=sys.stdout.isatty(),
        help="keep the game and the dashboard running afterward (default: on when run in a terminal)",
    )
    parser.add_argument("--port", type=int, default=8080, help="the game's port; 0 picks a free port")
    parser.add_argument("--host", default="127.0.0.1", help="the game's bind address; 0.0.0.0 allows other devices")
    parser.add_argument("--json", action="store_true", help="print only the verdict, as JSON")
    parser.add_argument("--seed", type=int, default=1, help="the seed for the bots' random choices")
    arguments = parser.parse_args(argv)
    if not 2 <= arguments.players <= 9 or arguments.rooms < 1:
        parser.error("--rooms must be at least 1, and --players must be from 2 to 9")
    return arguments


@dataclasses.dataclass(slots=True)
class _Demo:
    """Runs games before, during and after the Redis outage, and produces the verdict."""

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
        """Create rooms and play in them while all services are healthy."""
        self.console.print(report.normal_act())
        playing = asyncio.create_task(self._watch(self.arguments.before))
        for _ in range(self.arguments.rooms):
            await self._open_room()
        while not playing.done():
            await asyncio.wait((playing,), timeout=1.0)
            if not playing.done():
                await self._open_room()
        await playing

    async def play_without_redis(self) -> None:
        """Kill Redis and keep creating rooms during the outage."""
        seconds = self.arguments.outage
        self.console.print(report.outage_act(seconds))
        self.erased = await asyncio.to_thread(read_last_entries, self.redis.url, _SHARDS)
        await asyncio.to_thread(self.redis.kill)
        playing = asyncio.create_task(self._watch(seconds))
        while not playing.done() or len(self.outage_hosts) < 3:
            self.outage_hosts.append(await self.runner.add_host())
            await asyncio.wait((playing,), timeout=0.25)
        await playing

    async def recover(self) -> None:
        """Restart Redis without its data, and play in the rooms created during the outage."""
        waiting = await asyncio.to_thread(self._unpublished)
        lost = sum(entry.sequence is not None for entry in self.erased)
        self.console.print(report.recovery_act(lost, waiting))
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
        """Wait for the games to end and for in-flight events to arrive, then compute the verdict."""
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
        """Print a status line every second for the given duration."""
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
    """Wait until no bot has received a message for half a second. Give up after 5 seconds."""
    deadline = time.monotonic() + 5.0
    before = -1
    while time.monotonic() < deadline:
        now = sum(len(bot.log) for bot in bots)
        if now == before:
            return
        before = now
        await asyncio.sleep(0.5)


def _variables(database: StartedDatabase, redis: RedisServer) -> dict[str, str]:
    """Return the servers' URLs as environment variables, because a command line would reveal their passwords."""
    return {"ZZOL_DATABASE_URL": database.url, "ZZOL_REDIS_URL": redis.url}


@dataclasses.dataclass(slots=True)
class _Result:
    """The outcome so far. ``_play`` updates it in place so that it survives cancellation."""

    exit_code: int = 130
    """Stays at 130, the exit code for an interrupted program, until there is a verdict."""
    failed_room: str | None = None
    """The join code of the room whose dead letter was left for the user to replay."""


async def _play(
    arguments: argparse.Namespace, console: Console, database: StartedDatabase, redis: RedisServer, result: _Result
) -> None:
    """Run the acts, print the verdict and fill in ``result``."""
    async with contextlib.AsyncExitStack() as stack:
        engine = create_engine(database.url)
        stack.callback(engine.dispose)
        settings = Settings.load({}, redis_url=redis.url)
        await asyncio.to_thread(migrate, engine, settings=settings)
        await asyncio.to_thread(migrate_game, engine)
        relay = Relay(engine, [], settings=settings)
        stack.push_async_callback(asyncio.to_thread, relay.stop)

        sqlite = database.kind == "sqlite"
        instances = 1 if sqlite else arguments.instances or 2
        options = ("--shards", str(_SHARDS), "--retention", "0", "--rules", msgspec.json.encode(_SHORT_RULES).decode())
        variables = _variables(database, redis) | SHORT_RETRIES
        urls = await stack.enter_async_context(game_servers(instances, variables, *options))
        console.print(report.servers("SQLite" if sqlite else database.description, redis.version, urls))
        runner = BotRunner(urls, arguments.seed)
        stack.push_async_callback(runner.stop)

        demo = _Demo(arguments, console, engine, redis, runner)
        await demo.play_normally()
        await demo.play_without_redis()
        await demo.recover()
        console.print(report.dead_letter_act())
        act = DeadLetterAct(engine, relay, runner)
        outcome = await act.perform(console.print)
        verdict = await demo.judge()
        _print_verdict(demo, verdict, outcome, database.kind, instances)
        result.exit_code = 0 if verdict.ok and outcome.ok else 1

        if not (arguments.serve and outcome.ok and has_dashboard()):
            return
        # Create the user's dead letter while these servers are still running. It would take minutes on the server
        # that serve_visitors() starts, which has full-length games and retry delays.
        console.print("\nPreparing the game, the dashboard and a dead letter for you to replay…", style="dim")
        try:
            result.failed_room = await act.leave_one()
        except ActError as error:
            console.print(report.failed_act(str(error)))
            result.exit_code = 1


def _print_verdict(demo: _Demo, verdict: Verdict, outcome: Outcome, database: str, instances: int) -> None:
    figures = report.figures(demo.runner.bots, demo.outage_hosts)
    if demo.arguments.json:
        summary = {
            "ok": verdict.ok and outcome.ok,
            **dataclasses.asdict(verdict),
            **figures,
            "database": database,
            "instances": instances,
            "recovered_in_s": round(demo.recovered_in, 3),
            "dead_letter": outcome,
        }
        sys.stdout.write(msgspec.json.encode(summary).decode() + "\n")
        return
    for part in report.conclusion(verdict, figures):
        demo.console.print(part)
    if outcome.problem is not None:
        demo.console.print(report.failed_act(outcome.problem))


async def _run(arguments: argparse.Namespace, console: Console) -> int:
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    # This Redis server has no persistence, so it restarts empty after being killed.
    redis = RedisServer()
    await asyncio.to_thread(redis.start)
    database = await asyncio.to_thread(start_database, "sqlite" if arguments.db == "sqlite" else None)
    with database:
        try:
            if database.kind == "sqlite":
                if arguments.db == "mysql":
                    raise EmbeddedServiceError(database.description)
                console.print(report.sqlite_notice(arguments.db == "sqlite"))
            result = _Result()
            with contextlib.suppress(asyncio.CancelledError):
                await _play(arguments, console, database, redis, result)
                if arguments.serve:
                    await serve_visitors(arguments, console, _variables(database, redis), _SHARDS, result.failed_room)
            return result.exit_code
        finally:
            redis.stop()


def main(argv: list[str] | None = None) -> int:
    """Run the demo and return the exit code."""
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
