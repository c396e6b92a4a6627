"""``python -m game_server`` starts a server process, or several on one port."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import msgspec
from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError

from game_server import workers
from game_server.monitoring import game_metrics, probes
from game_server.rules.games.registry import GAMES, game_settings
from game_server.rules.settings import Rules
from game_server.runtime import event_loop_factory, lower_priority, scheduled_gc
from game_server.server import GameServer
from game_server.storage import write_results
from game_server.streams import streams
from game_server.tables import create_engine, migrate_game
from zzol_relay import ConfigurationError, Relay, Settings, migrate
from zzol_relay.hub import Tokens

__all__ = ["main"]

_log = logging.getLogger("game_server")

_STOP_TIMEOUT = 20.0
_MIGRATE_PAUSE = 2.0


def _parse(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m game_server",
        description='Run the server for "Who pays for the coffee?", zzol_relay\'s advanced example game.',
        epilog="You can also set each option that takes a value in the environment, for example GAME_PORT. The relay's"
        " own settings start with ZZOL_; see docs/reference/settings.md.",
    )

    def option(name: str, default: str | None, help: str, type: type = str) -> None:
        value = os.environ.get(f"GAME_{name.upper().replace('-', '_')}", default)
        if name.endswith("port") and value and "://" in value:
            # Kubernetes sets GAME_PORT=tcp://10.0.0.1:80 if a service is called "game".
            value = default
        parser.add_argument(f"--{name}", type=type, default=value, help=help)

    option("host", "127.0.0.1", "the address to listen on (default: only this machine can connect)")
    option("port", "8080", "the port to listen on; 0 picks a free port", int)
    option("workers", "1", "the number of processes that share the port", int)
    option("database-url", None, "the database's SQLAlchemy URL (default: ZZOL_DATABASE_URL)")
    option("redis-url", None, "the Redis URL (default: ZZOL_REDIS_URL, or Redis on this machine)")
    option("shards", "4", "the room stream's shard count; use the same value on all servers", int)
    option("retention", "600", "the streams' retention period in seconds", float)
    option("max-connections", "10000", "the connection limit per process; further clients get a 503 response", int)
    option("probe-host", "127.0.0.1", "the address on which to serve health probes and metrics")
    option("probe-port", None, "the port for /live, /ready, /status and /metrics; workers use consecutive ports", int)
    option(
        "rules", "{}", 'new rooms\' durations and limits as JSON, e.g. {"roulette": 5000}; see game_server/PROTOCOL.md'
    )
    option("name", None, "the name of this process in the dashboard and in zzol-relay status")
    option("log-level", "WARNING", "the log level")
    parser.add_argument(
        "--only",
        choices=("play", "results"),
        default=os.environ.get("GAME_ONLY") or None,
        help="play: serve players, and let other processes save the results; results: only save results"
        " (default: both)",
    )
    parser.add_argument("--origin", action="append", help="another website whose pages may connect; repeatable")
    parser.add_argument(
        "--routed",
        action="store_true",
        help="add the room's shard to client URLs, so that a load balancer can route by it",
    )
    parser.add_argument(
        "--migrate",
        action="store_true",
        help="migrate the relay's tables at startup (the game's tables are always migrated)",
    )
    parser.add_argument("--reuse-port", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args(argv)
    if arguments.only not in (None, "play", "results"):
        parser.error("GAME_ONLY must be play or results")
    if arguments.only == "results" and arguments.workers > 1:
        parser.error("--only results can't be combined with --workers; start the command several times instead")
    if arguments.origin is None:
        arguments.origin = [origin for origin in os.environ.get("GAME_ORIGIN", "").split(",") if origin]
    return arguments


def _tokens() -> Tokens:
    """Load the comma-separated keys from ``GAME_TOKEN_KEY_FILE`` or ``GAME_TOKEN_KEY``. The first key signs tokens."""
    keys = os.environ.get("GAME_TOKEN_KEY", "")
    path = os.environ.get("GAME_TOKEN_KEY_FILE")
    if path:
        keys = Path(path).read_text(encoding="utf-8").strip()
    if not keys:
        _log.warning("GAME_TOKEN_KEY is not set, so players cannot rejoin after a restart or through another process")
        keys = workers.new_key()
    return Tokens({f"key-{number}": key for number, key in enumerate(keys.split(","))})


def _rules(arguments: argparse.Namespace) -> Rules:
    try:
        rules = msgspec.json.decode(arguments.rules, type=Rules)
    except msgspec.DecodeError as error:
        raise SystemExit(f"--rules: {error}") from None
    for key in _unknown_keys(msgspec.json.decode(arguments.rules)):
        _log.warning("--rules has an unknown key, which is ignored: %s", key, extra={"key": key})
    if arguments.only == "results":
        # This process opens no rooms.
        return rules
    for game in GAMES:
        try:
            game_settings(rules, game)
        except msgspec.ValidationError as error:
            raise SystemExit(f"--rules: games.{game}: {error}") from None
    return rules


def _unknown_keys(rules: dict[str, Any]) -> Iterator[str]:
    yield from (key for key in rules if key not in Rules.__struct_fields__)
    for game, overrides in rules.get("games", {}).items():
        if game in GAMES:
            known = GAMES[game].settings.__struct_encode_fields__
            yield from (f"games.{game}.{key}" for key in overrides if key not in known)
        else:
            yield f"games.{game}"


def _settings(arguments: argparse.Namespace) -> Settings:
    given = {"database_url": arguments.database_url, "redis_url": arguments.redis_url}
    try:
        # The game records all its events from Python, so the relay needn't watch for events from stored procedures.
        settings = Settings.load(wake="off", **{name: value for name, value in given.items() if value})
    except ConfigurationError as error:
        raise SystemExit(str(error)) from None
    if not settings.database_url:
        raise SystemExit("no database is configured; pass --database-url or set ZZOL_DATABASE_URL")
    return settings


async def _run(arguments: argparse.Namespace) -> None:
    """Run this process until SIGTERM or SIGINT."""
    settings, rules = _settings(arguments), _rules(arguments)
    stopping = workers.stop_on_signals()
    workers.stop_with_parent(stopping)
    engine = create_engine(settings.database_url)
    if arguments.migrate:
        await asyncio.to_thread(migrate, engine, settings=settings)
    relay = Relay(engine, streams(arguments.shards, arguments.retention), settings=settings, name=arguments.name)
    if arguments.only != "play":
        write_results(relay)
    with probes(relay, arguments.probe_host, arguments.probe_port, stopping.is_set):
        async with _migrated(engine), relay:
            if arguments.only == "results":
                print("game_server: writes results", flush=True)
                await stopping.wait()
                workers.exit_if_late(_STOP_TIMEOUT)
            else:
                await _serve(arguments, relay, engine, rules, stopping)
    await asyncio.to_thread(engine.dispose)


async def _serve(
    arguments: argparse.Namespace, relay: Relay, engine: Engine, rules: Rules, stopping: asyncio.Event
) -> None:
    server = GameServer(
        relay,
        engine,
        tokens=_tokens(),
        rules=rules,
        origins=arguments.origin,
        max_connections=arguments.max_connections,
        routed=arguments.routed,
    )
    async with (
        server.serve(arguments.host, arguments.port, reuse_port=arguments.reuse_port) as address,
        scheduled_gc(lambda: not server.races),
    ):
        with game_metrics(server):
            # Parent processes wait for this line to learn that the server is ready.
            print(f"game_server: {workers.url(*address)}", flush=True)
            await stopping.wait()
        workers.exit_if_late(_STOP_TIMEOUT)


@contextlib.asynccontextmanager
async def _migrated(engine: Engine) -> AsyncIterator[None]:
    """Migrate the game's tables, retrying in the background if the database is unavailable.

    The server can start in the meantime, because existing rooms need only Redis.
    """

    async def migrate_until_done() -> None:
        while True:
            try:
                await asyncio.to_thread(migrate_game, engine)
                return
            except (SQLAlchemyError, TimeoutError) as error:
                _log.warning("cannot migrate the game's tables yet: %s", type(error).__name__)
            await asyncio.sleep(_MIGRATE_PAUSE)

    task = asyncio.create_task(migrate_until_done(), name="game-migrations")
    await asyncio.wait((task,), timeout=_MIGRATE_PAUSE)
    if task.done():
        task.result()
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def main(argv: list[str] | None = None) -> None:
    """Run the command line."""
    arguments = _parse(argv)
    logging.basicConfig(level=arguments.log_level.upper(), format="%(asctime)s %(levelname)s %(name)s %(message)s")
    # At INFO level, websockets logs every connection and Alembic logs every startup.
    logging.getLogger("websockets").setLevel(max(logging.WARNING, logging.getLogger().level))
    logging.getLogger("alembic").setLevel(logging.WARNING)
    if arguments.workers > 1:
        if _settings(arguments).database_url.startswith("sqlite"):
            raise SystemExit("SQLite supports only one process; use MySQL or MariaDB for --workers")
        _rules(arguments)
        sys.exit(asyncio.run(workers.run_workers(arguments, argv if argv is not None else sys.argv[1:])))
    if arguments.only == "results":
        lower_priority()
    with contextlib.suppress(KeyboardInterrupt), asyncio.Runner(loop_factory=event_loop_factory()) as runner:
        runner.run(_run(arguments))


if __name__ == "__main__":
    main()
