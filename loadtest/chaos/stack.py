"""Start the servers and processes of a chaos run.

The plan's ``activities`` are the workloads. Its ``silences`` are network faults that raise no error: a blackhole
("blackout") or half-open connections ("forget"). See ``__init__.py`` for the other terms.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.pool import NullPool

from loadtest.chaos.losses import RedisLosses
from loadtest.chaos.plan import Plan
from loadtest.chaos.redises import ClusterRedis, SentinelRedis
from loadtest.chaos.rounds import Rounds
from loadtest.chaos.setbacks import DatabaseSetbacks
from loadtest.chaos.shared import CONSUMER_LEASE_SECONDS, TABLES, streams
from loadtest.harness.program import Program
from loadtest.harness.proxy import TcpProxy
from loadtest.harness.replication import ReplicatedDatabase
from loadtest.harness.servers import make_database_server, through
from loadtest.harness.waiting import wait_until
from zzol_relay import Settings, migrate, sql_api
from zzol_relay.embedded import DatabaseServer, RedisServer, free_port
from zzol_relay.embedded.process import HOST
from zzol_relay.loadtest.faults import REDIS_AOF_CONFIG

__all__ = ["Stack", "stop_all"]

_SETTINGS = {
    # Use short leases, so that other processes often take over from killed ones.
    "ZZOL_CLAIM_LEASE": "5",
    "ZZOL_RECOVERY_INTERVAL": "1",
    "ZZOL_DATABASE_TIMEOUT": "5",
    "ZZOL_CONSUMER_LEASE": str(CONSUMER_LEASE_SECONDS),
    "ZZOL_CONSUMER_IDLE": "5",
}
_ENDS_SILENT_SESSIONS = ("wait-timeout=10",)
"""The idle timeout that the manual recommends, but shorter. Otherwise a vanished process keeps its locks for hours."""
_STRAY = 98
"""The number of the producer with the wrong Redis URL. It is even, so that this producer runs a worker."""


class Stack:
    """The servers and processes of a run. They start on construction and are removed when the ``with`` block exits.

    - ``servers``: the hubs, producers and workers. Faults kill them one at a time, or all ``workers`` together.
    - ``engine``: connects to the database without going through ``proxy``, so network faults don't affect it.
    - ``faults``: the faults that ``loadtest run`` lacks, as functions that take a duration in seconds.
    - ``environment``: the environment variables that configure the processes.
    - ``redis_urls``: every Redis URL that has been deployed so far.
    - ``on_move``: called with the new URL after a Redis move.
    - ``before_second_loss``: called between the two restores of ``restore-redis-twice``.
    """

    def __init__(self, plan: Plan, directory: Path) -> None:
        self._exits = contextlib.ExitStack()
        self.faults: dict[str, Callable[[float], None]] = {}
        self._plan = plan
        self._directory = directory
        self._pair: ReplicatedDatabase | None = None
        self.rounds = Rounds()
        self.setbacks: DatabaseSetbacks | None = None
        self.on_move: Callable[[str], None] = lambda redis_url: None
        self.before_second_loss: Callable[[], None] = lambda: None
        with self._exits:
            self.redis, self.redis_url = self._start_redis(plan)
            self.redis_urls = [self.redis_url]
            self.database, self.proxy = self._start_database(plan)
            migrate(self.engine, settings=Settings.load({}))
            sql_api.install(self.engine, streams(plan.activities), settings=Settings.load({}))
            with self.engine.begin() as connection:
                for statement in TABLES:
                    connection.execute(text(statement))
            self.environment = {
                **_SETTINGS,
                "ZZOL_DATABASE_URL": through(self.proxy, (self._pair or self.database).url),
                "ZZOL_REDIS_URL": self._add_silences() if plan.silences else self.redis_url,
                "CHAOS_PORT": str(free_port()),
                "CHAOS_HTTP_PORT": str(free_port()),
                "CHAOS_BACKEND_PORT": str(free_port()),
            }
            self.subscriber = self._program(plan, directory, "subscriber", 0)
            self.subscriber.start()
            self.workers = [self._program(plan, directory, "worker", number) for number in range(plan.workers)]
            self.producers = [self._program(plan, directory, "producer", number) for number in range(plan.producers)]
            self.hubs = [self._program(plan, directory, "hub", number) for number in range(plan.hubs)]
            self.clients = self._program(plan, directory, "clients", 0)
            self.servers = [*self.hubs, *self.producers, *self.workers]
            with ThreadPoolExecutor(len(self.servers) + 1) as pool:
                list(pool.map(Program.start, [*self.servers, self.clients]))
            # Wait until a worker has seen every shard. If an unseen shard loses data, the relay alerts the operator
            # instead of repairing it.
            wait_until(lambda: self._seen_shards() >= sum(one.shards for one in streams(plan.activities)), 60)
            self._exits.enter_context(self.rounds.watching(lambda: self.engine))
            self._exits = self._exits.pop_all()

    @property
    def engine(self) -> Engine:
        """An engine for the current primary."""
        url = self._pair.url_of(self._pair.primary) if self._pair else self.database.url
        return create_engine(url, poolclass=NullPool)

    def must_postpone(self, fault: str) -> bool:
        """Return whether this fault must wait because it would lose Redis data before the first setback is reconciled.

        The relay finds undone events by scanning Redis. The verdict can require it to report them only if their entries
        are intact.
        """
        return self._plan.loses_entries(fault) and self.postpones_losses

    @property
    def postpones_losses(self) -> bool:
        """Whether the relay has yet to reconcile the first setback."""
        if self.setbacks is None or not self._plan.undoes_events:
            return False
        return not self.setbacks.is_first_reconciled

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._exits.close()

    def _add_silences(self) -> str:
        """Register the blackhole faults, put a proxy in front of Redis, and return the proxy's URL."""
        to_redis = self._exits.enter_context(TcpProxy(HOST, self.redis.port))
        self.faults |= {
            "mysql-blackout": functools.partial(_black_out, self.proxy),
            "redis-blackout": functools.partial(_black_out, to_redis),
            "forget-mysql": lambda _: self.proxy.forget_connections(),
            "forget-redis": lambda _: to_redis.forget_connections(),
        }
        return f"redis://{HOST}:{to_redis.port}/0"

    def _seen_shards(self) -> int:
        """Count the shards that a worker has checked, which sets their ``kept_from``."""
        time.sleep(0.1)
        with self.engine.connect() as connection:
            return int(connection.scalar(text("SELECT COUNT(*) FROM zzol_relay_shard WHERE kept_from <> ''")))

    def _start_database(self, plan: Plan) -> tuple[DatabaseServer, TcpProxy]:
        if not plan.db_replica and not plan.setbacks:
            options = _ENDS_SILENT_SESSIONS if plan.silences else ()
            server = self._exits.enter_context(make_database_server(plan.db, *options))
            return server, self._exits.enter_context(TcpProxy(HOST, server.port))
        pair = self._exits.enter_context(ReplicatedDatabase(plan.db, lossless=True))
        self._pair = pair
        self.faults["mysql-switchover"] = lambda _: pair.switch_over()
        self.faults["mysql-failover"] = lambda _: pair.fail_over()
        if plan.setbacks:
            self.setbacks = DatabaseSetbacks(pair, self.rounds)
            self.faults["mysql-lagging-failover"] = self.setbacks.fail_over
            self.faults["mysql-restore"] = self.setbacks.restore
        return pair.primary, pair.proxy

    def _start_single_redis(self) -> RedisServer:
        """Start a standalone Redis, and make it the target of later Redis faults."""
        server = self._exits.enter_context(RedisServer(config=REDIS_AOF_CONFIG))
        losses = RedisLosses(server)
        self.faults |= {
            "save-redis": lambda _: losses.save(),
            "flush-redis": lambda _: losses.flush(),
            "empty-redis": losses.empty,
            "restore-redis": losses.restore,
            "restore-redis-twice": lambda between: losses.restore_twice(between, self.before_second_loss),
            "move-redis": lambda _: self._move_redis(),
            "stray-redis-process": self._run_stray_process,
            "wrong-redis-deploy": self._deploy_and_roll_back,
        }
        return server

    def _move_redis(self) -> None:
        """Do a rolling deploy to a new Redis, and wait for the relay to switch to it. The old Redis keeps running."""
        former = self._current_redis()
        self.redis = self._start_single_redis()
        self.environment["ZZOL_REDIS_URL"] = self.redis.url
        old_subscriber = self.subscriber
        self.subscriber = self._program(self._plan, self._directory, "subscriber", 1)
        self.subscriber.start()
        codes = self._deploy(self.redis.url)
        codes.append(old_subscriber.stop(30.0))
        (self._directory / f"{old_subscriber.name}.states").unlink()
        self.redis_url = self.redis.url
        self.on_move(self.redis_url)
        wait_until(lambda: self._current_redis() != former, 90)
        _check_exit_codes(codes)

    def _deploy_and_roll_back(self, seconds: float) -> None:
        """Deploy a wrong Redis URL, and roll back ``seconds`` after the relay has switched to it.

        Only the subscriber keeps the correct URL. It runs no worker, so it doesn't prevent the switch.
        """
        right = self._current_redis()
        codes = self._deploy(self._wrong_redis_url())
        try:
            wait_until(lambda: self._current_redis() != right, 90)
            time.sleep(seconds)
        finally:
            codes += self._deploy(self.redis_url)
        wait_until(lambda: self._current_redis() == right, 90)
        _check_exit_codes(codes)

    def _run_stray_process(self, seconds: float) -> None:
        """Run a producer with a wrong Redis URL.

        Its recorded events must arrive like any others. It publishes no direct events, since nothing would read them.
        """
        plan = dataclasses.replace(self._plan, without=self._plan.without | {"direct"})
        stray = self._program(plan, self._directory, "producer", _STRAY, redis_url=self._wrong_redis_url())
        stray.start()
        time.sleep(seconds)
        _check_exit_codes([stray.stop(30.0)])

    def _wrong_redis_url(self) -> str:
        return urlsplit(self.redis_url)._replace(path="/1").geturl()

    def _deploy(self, redis_url: str) -> list[int]:
        """Replace all ``servers`` in two waves, and return the old processes' exit codes."""

        def replace(program: Program) -> int:
            return program.replace({**os.environ, **self.environment, "ZZOL_REDIS_URL": redis_url})

        if redis_url not in self.redis_urls:
            self.redis_urls.append(redis_url)
        codes: list[int] = []
        for wave in (self.servers[::2], self.servers[1::2]):
            with ThreadPoolExecutor(len(wave)) as pool:
                codes += pool.map(replace, wave)
        return codes

    def _current_redis(self) -> str:
        """Return the ID of the Redis that the database lists as active. Retry while the database is unavailable."""
        deadline = time.monotonic() + 60
        while True:
            time.sleep(0.2)
            with contextlib.suppress(SQLAlchemyError), self.engine.connect() as connection:
                named = connection.scalar(text("SELECT progress FROM zzol_relay_duty WHERE name = 'redis'"))
                if named:
                    return str(json.loads(named)["id"])
            if time.monotonic() > deadline:
                raise RuntimeError("the database names no Redis")

    def _start_redis(self, plan: Plan) -> tuple[RedisServer, str]:
        if plan.redis == "single":
            server = self._start_single_redis()
            return server, server.url
        servers = SentinelRedis(self._exits) if plan.redis == "sentinel" else ClusterRedis(self._exits, plan.seed)
        self.faults |= {
            "cut-redis": lambda _: servers.cut(),
            "flush-redis": lambda _: servers.flush(),
            "redis-failover": servers.fail_over,
            "redis-switchover": lambda _: servers.switch_over(),
            "freeze-redis": lambda _: servers.freeze(),
        }
        if isinstance(servers, ClusterRedis):
            self.faults["move-redis-slot"] = servers.move_slot
        return servers.nodes[0], servers.url

    def _program(self, plan: Plan, directory: Path, kind: str, number: int, redis_url: str = "") -> Program:
        name = f"{kind}-{number}"
        module = f"loadtest.chaos.{kind}"
        argv = [sys.executable, "-m", module, str(directory), name, str(plan.seed), *plan.activities]
        environment = {**os.environ, **self.environment}
        if redis_url:
            environment["ZZOL_REDIS_URL"] = redis_url
        program = Program(name, argv, environment, "ready", directory / f"{name}.log")
        self._exits.callback(program.kill)
        return program


def _black_out(proxy: TcpProxy, seconds: float) -> None:
    proxy.go_silent()
    time.sleep(seconds)
    proxy.heal()


def _check_exit_codes(codes: Sequence[int]) -> None:
    if any(codes):
        raise RuntimeError(f"the stopped processes ended with the exit codes {codes}")


def stop_all(programs: Sequence[Program]) -> list[str]:
    """Stop the programs with SIGTERM, and return an error message for each one that didn't exit cleanly."""
    with ThreadPoolExecutor(len(programs)) as pool:
        codes = list(pool.map(lambda program: program.stop(30.0), programs))
    return [
        f"{program.name} " + ("did not end within 30 s of SIGTERM" if code == -9 else f"ended with exit code {code}")
        for program, code in zip(programs, codes, strict=True)
        if code
    ]
