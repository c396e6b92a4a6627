"""A private database and Redis, with the user's commands on them."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import socket
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from msgspec.structs import replace
from sqlalchemy import inspect, make_url

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.url import backend_of
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.base.settings import ENV_PREFIX, Settings
from zzol_relay.embedded import RedisServer, StartedDatabase
from zzol_relay.embedded.process import HOST, tail
from zzol_relay.loadtest.deployment import Deployment
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.faults import DURABLE, Targets
from zzol_relay.loadtest.game.private import busy
from zzol_relay.loadtest.game.private.backlog import GameBacklog
from zzol_relay.loadtest.game.private.commands import Command, run_setup
from zzol_relay.loadtest.game.private.standard import standard_faults
from zzol_relay.loadtest.plan import LoadPlan, OwnGame
from zzol_relay.loadtest.temporary import temporary_database
from zzol_relay.migrations import migrate

USE_THE_VARIABLES = f"must take their addresses from {ENV_PREFIX}DATABASE_URL and {ENV_PREFIX}REDIS_URL"

_LEAD_ELSEWHERE = {
    f"{ENV_PREFIX}{name}{ending}" for name in ("DATABASE_URL", "REDIS_URL", "SCHEMA") for ending in ("", "_FILE")
}
_TIMES_PATIENCE = 3
"""For the first heartbeat of a command, and for a consumer to get work."""
_POLL = 0.1


class PrivateGame(NamedTuple):
    deployment: Deployment
    database: Database
    backlog: GameBacklog


@contextlib.contextmanager
def private_game(plan: LoadPlan, say: Callable[[str], None]) -> Iterator[PrivateGame]:
    """Start it. Raises ``EmbeddedServiceError`` if a program is missing or does not start, and ``PlanError``."""
    game = plan.private.game
    assert game
    assert plan.settings
    with contextlib.ExitStack() as exits:
        redis = exits.enter_context(RedisServer(config=DURABLE))
        started = exits.enter_context(_start_database(plan, plan.settings))
        if started.server is None and any("mysql" in fault.kind for fault in plan.private.faults):
            raise PlanError(f"mysql-restart needs MariaDB or MySQL; this is {started.description}")
        environment = _environment(_with_driver_of(plan.settings.database_url, started), redis.url)
        settings = replace(plan.settings, database_url=started.url, redis_url=redis.url, schema=None)
        database = Database(settings.database_url, settings)
        exits.callback(database.engine.dispose)
        backlog = GameBacklog(database, settings)
        exits.callback(backlog.close)

        for text in game.setup:
            say(f"Running {text}")
            run_setup(text, environment)
        _complete_tables(game, database, settings)

        servers = [Command(game.server, environment, game.path) for _ in range(plan.private.servers or 1)]
        workers = [Command(text, environment, game.path) for text in game.workers]
        for command in (*servers, *workers):
            exits.callback(command.stop)
            # Nobody needs them to drain.
            exits.callback(command.kill)
            say(f"Starting the {command.name}")
            _start_here(command, backlog, redis, seconds=_TIMES_PATIENCE * plan.patience)

        if game.standard_faults:
            plan = _with_standard_faults(
                plan, started, has_workers=bool(workers), has_consumers=bool(backlog.consumers)
            )
        if workers:
            keep_busy = functools.partial(busy.by_stopping_workers, workers, backlog)
        else:
            keep_busy = functools.partial(busy.by_pausing_consumers, database, backlog)
        urls = tuple(f"ws://{HOST}:{server.port}{game.path}" for server in servers)
        targets = Targets(
            redis,
            started.server,
            servers,
            # Without workers, the consumers run in the web servers.
            workers or servers,
            flush=lambda: redis._ask(["FLUSHALL"], timeout=30.0),
            keep_workers_busy=keep_busy,
            count_backlog=backlog.count,
            consumers_have_worked=backlog.consumers_have_worked,
        )
        deployment = Deployment(
            dataclasses.replace(plan, targets=urls, settings=settings, environment=environment),
            f"{len(servers)} of your servers, with a private {started.description} and Redis {redis.version}",
            targets,
            [*servers, *workers],
        )
        yield PrivateGame(deployment, database, backlog)


def _start_database(plan: LoadPlan, settings: Settings) -> contextlib.AbstractContextManager[StartedDatabase]:
    uses_sqlite = bool(settings.database_url) and backend_of(settings.database_url) == "sqlite"
    return temporary_database(plan.private.database or ("sqlite" if uses_sqlite else None))


def _with_standard_faults(
    plan: LoadPlan, database: StartedDatabase, *, has_workers: bool, has_consumers: bool
) -> LoadPlan:
    private = plan.private
    standard = standard_faults(
        plan.seconds,
        private.seed,
        has_consumers=has_workers or has_consumers,
        has_database_server=database.server is not None,
        # A worker that only polls the outbox will never handle an event.
        wait_for_work=_TIMES_PATIENCE * plan.patience if has_consumers else 0.0,
    )
    return dataclasses.replace(plan, private=dataclasses.replace(private, faults=(*standard, *private.faults)))


def _with_driver_of(users_url: str, database: StartedDatabase) -> str:
    """The private database's URL. Of the user's URL, it takes only the driver, such as ``mysql+asyncmy``."""
    if not users_url:
        return database.url
    driver = users_url.strip().strip("\"'").partition("://")[0]
    if (backend_of(users_url) == "sqlite") != (database.kind == "sqlite"):
        raise PlanError(f"your database URL is for {driver}, but the private database is {database.description}")
    return make_url(database.url).set(drivername=driver).render_as_string(hide_password=False)


def _environment(database_url: str, redis_url: str) -> dict[str, str]:
    """The user's other settings stay, so that the test is about them."""
    kept = {name: value for name, value in os.environ.items() if name.upper() not in _LEAD_ELSEWHERE}
    # A command that is killed must have written its last words.
    unbuffered = {"PYTHONUNBUFFERED": "1"}
    return kept | unbuffered | {f"{ENV_PREFIX}DATABASE_URL": database_url, f"{ENV_PREFIX}REDIS_URL": redis_url}


def _complete_tables(game: OwnGame, database: Database, settings: Settings) -> None:
    """The relay's tables come last, because the user's migrations may make them."""
    tables = set(inspect(database.engine).get_table_names())
    of_the_relay = {table.name for table in database.tables.outbox.metadata.tables.values()}
    of_the_relay.add(f"{settings.table_prefix}alembic_version")
    if game.setup and not tables - of_the_relay:
        raise PlanError(
            "--setup has made no table of your own in the private database, so it may have used another one. Your"
            f" commands {USE_THE_VARIABLES}. If the game has no tables, leave --setup out."
        )
    if database.tables.outbox.name not in tables:
        migrate(settings.database_url, settings=settings)


def _start_here(command: Command, backlog: GameBacklog, redis: RedisServer, *, seconds: float) -> None:
    """Start it, and wait for the proof that it uses the private servers: its heartbeat."""
    earlier = {(each.name, each.started_at) for each in backlog.instances()}
    command.start()
    deadline = time.monotonic() + seconds
    while True:
        new = [each for each in backlog.instances() if (each.name, each.started_at) not in earlier]
        if its_own := [each for each in new if _may_be_of(command, each)]:
            break
        if not command.running:
            raise PlanError(f"the {command.name} ended while it started. Its output ends:\n{tail(command.log, 30)}")
        if time.monotonic() > deadline:
            raise PlanError(
                f"the {command.name} has not shown up in the private database within {seconds:g} s, so no player has"
                f" joined. Your commands {USE_THE_VARIABLES}, and each must start a relay. If it is only slow, raise"
                f" --patience. Its output ends:\n{tail(command.log)}"
            )
        time.sleep(_POLL)
    if any(f"{HOST}:{redis.port}" not in each.heartbeat.redis_url for each in its_own):
        raise PlanError(
            f"the {command.name} does not use the private Redis, so no player has joined. Your commands"
            f" {USE_THE_VARIABLES}."
        )


def _may_be_of(command: Command, instance: Instance) -> bool:
    """A relay is called HOST:PID, unless the user names it."""
    host, _, pid = instance.name.rpartition(":")
    has_a_pid = host == socket.gethostname() and pid.isdigit()
    return command.has_process(int(pid)) if has_a_pid else True
