"""Start a private deployment: a database, Redis and ``zzol-relay serve`` processes.

These servers are temporary, local, and used only by this load test.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import secrets
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO, NamedTuple

import orjson
import psutil

from zzol_relay.base.config.settings import ENV_PREFIX, Settings
from zzol_relay.embedded import RedisServer, Server
from zzol_relay.embedded.process import HOST, ChildProcess, tail
from zzol_relay.loadtest.errors import PlanError
from zzol_relay.loadtest.faults import REDIS_AOF_CONFIG, Targets
from zzol_relay.loadtest.plan import SOCKET_PATH, LoadPlan
from zzol_relay.loadtest.temporary import temporary_database
from zzol_relay.server import schema
from zzol_relay.server.config import load_config

_POLL_INTERVAL_SECONDS = 0.05


class Program(Server):
    """A relay or game process. Any exit that the load test didn't cause counts as a crash."""

    _earlier_crash = ""

    @property
    def crash(self) -> str:
        """A message with the log tail if the process has ever crashed, or an empty string."""
        # There is no child after a kill or a failed restart. A failed restart is reported as the fault's error.
        child = self._resources.child
        if self._earlier_crash or child is None or child.running:
            return self._earlier_crash
        return f"The {self.name} exited unexpectedly. Its last output:\n{tail(self.log)}"

    def kill(self) -> None:
        # Remember any crash now, because the fault will restart the process with a new log.
        self._earlier_crash = self.crash
        super().kill()

    def terminate(self, timeout: float, interrupted: threading.Event) -> bool:
        """Send SIGTERM, and return whether that was enough to stop the process.

        SIGKILL follows after ``timeout`` seconds, or as soon as ``interrupted`` is set.
        """
        self._earlier_crash = self.crash
        child = self._resources.child
        if child is None:
            return True
        deadline = time.monotonic() + timeout
        child.signal(signal.SIGTERM)
        try:
            # Wait for the whole session: a shell exits immediately, while the server it started is still draining.
            while _session_is_running(child.pid):
                if time.monotonic() > deadline or interrupted.wait(_POLL_INTERVAL_SECONDS):
                    return False
            return True
        finally:
            super().kill()

    def _save(self) -> None:
        """Do nothing: the process stores no data."""

    def _delete_data(self) -> None:
        """Do nothing: the process stores no data."""


def _session_is_running(session_id: int) -> bool:
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):
            # Ignore zombies, because nothing reaps orphans in a container without an init process.
            if os.getsid(pid) == session_id and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                return True
    return False


class _Serve(Program):
    name = "server"

    def __init__(self, config: str) -> None:
        super().__init__()
        self._config = config

    def _prepare(self) -> list[str]:
        file = self.directory / "relay.toml"
        file.write_text(f"port = {self.port}\n{self._config}", encoding="utf-8")
        return [sys.executable, "-P", "-m", "zzol_relay", "serve", "--config", str(file)]

    def _run(self, argv: list[str], log: IO[bytes]) -> ChildProcess:
        # Drop the user's ZZOL_ variables, which would override the file and point to the user's own database and Redis.
        env = {name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)}
        watchdog = self._resources.watchdog
        return ChildProcess(argv, watchdog=watchdog, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _is_ready(self) -> bool:
        with contextlib.suppress(OSError), socket.create_connection((HOST, self.port), 1.0):
            return True
        return False


class Deployment(NamedTuple):
    """A running private deployment. ``plan`` has been updated with the servers' addresses."""

    plan: LoadPlan
    description: str
    targets: Targets
    servers: Sequence[Program]

    def crashes(self) -> list[str]:
        """Return a message with the log tail for each server that has crashed."""
        return [each.crash for each in self.servers if each.crash]

    def log_tails(self) -> list[str]:
        """Return the log tail of each running server."""
        return [f"Last output of the {each.name}:\n{tail(each.log)}" for each in self.servers if each.running]


@contextlib.contextmanager
def private_deployment(plan: LoadPlan) -> Iterator[Deployment]:
    """Run a private deployment for the duration of the block.

    Raises ``EmbeddedServiceError`` if a required program is missing, or ``PlanError`` if the options are invalid.
    """
    private = plan.private
    stream = {"publish": "user", "durable": private.durable, "ephemeral": True}
    config = load_config({"streams": {plan.stream: stream}}, {})
    with contextlib.ExitStack() as exits:
        redis = exits.enter_context(RedisServer(config=REDIS_AOF_CONFIG))
        database = exits.enter_context(temporary_database(private.database))
        count = private.servers or (2 if database.server else 1)
        if database.server is None and (count > 1 or any("mysql" in fault.kind for fault in private.faults)):
            raise PlanError(f"mysql-restart and multiple servers need MariaDB or MySQL, not {database.description}")
        settings = Settings(database_url=database.url, redis_url=redis.url, token_key=secrets.token_hex(32))
        schema.install(settings, config)
        tables = {
            "": {name: getattr(settings, name) for name in ("database_url", "redis_url", "token_key")},
            f'[streams."{plan.stream}"]': stream,
            # Raise the connection and rate limits to fit the planned load. Overload protection keeps its defaults.
            "[limits]": {
                "connections": max(10_000, 2 * plan.clients),
                "room_connections": max(2_000, 2 * plan.players),
                "messages_per_second": max(20.0, 2 * plan.rate),
                "frames_per_second": max(200.0, 4 * plan.rate),
            },
        }
        text = "".join(
            f"{title}\n" + "".join(f"{name} = {orjson.dumps(value).decode()}\n" for name, value in table.items())
            for title, table in tables.items()
        )
        servers = [_Serve(text) for _ in range(count)]
        for server in servers:
            exits.callback(server.stop)
            # There is no need for a graceful shutdown.
            exits.callback(server.kill)
        with ThreadPoolExecutor(count) as pool:
            list(pool.map(_Serve.start, servers))
        urls = tuple(f"ws://{HOST}:{server.port}{SOCKET_PATH}" for server in servers)
        yield Deployment(
            dataclasses.replace(plan, targets=urls, secret=settings.token_key, claims={}, settings=settings),
            f"{count} temporary server{'s' * (count > 1)}, {database.description}, Redis {redis.version}",
            Targets(redis, database.server, servers, flush=lambda: redis._send_commands(["FLUSHALL"], timeout=30.0)),
            servers,
        )
