"""``serve --dev``: an embedded database and Redis, keys, and a page that shows the messages of all channels."""

from __future__ import annotations

import contextlib
import itertools
import secrets
import shlex
import shutil
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Self

import msgspec
from sqlalchemy import make_url
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import FileResponse, JSONResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles

from zzol_relay.app import Relay
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.entry import Entry
from zzol_relay.dashboard.headers import HostCheck, SecurityHeaders
from zzol_relay.embedded import RedisServer, start_database
from zzol_relay.hub import Hub
from zzol_relay.server.config import Config, tokens_of
from zzol_relay.server.websocket_server import SOCKET_PATH

_log = get_logger("zzol_relay.server")

_LOOPBACK = frozenset(("localhost", "127.0.0.1", "::1"))
_STATIC = Path(__file__).with_name("static")
_MIRROR_CHANNEL = "room:zzol-dev-page"
"""The page subscribes to this channel, and gets a copy of every message there."""
_MAX_MESSAGES = 100
_SHOWN_BYTES = 2000
_TOKEN_LIFETIME_SECONDS = 7 * 24 * 3600


@contextlib.contextmanager
def private_servers(settings: Settings, config: Config) -> Iterator[Settings]:
    """Start a private database and Redis. Yield ``settings`` with their URLs, and random values for missing keys."""
    if config.host not in _LOOPBACK:
        raise ConfigurationError("--dev shows its keys to every visitor, so it only listens on 127.0.0.1")
    settings = msgspec.structs.replace(
        settings,
        api_key=settings.api_key or secrets.token_hex(16),
        token_key=settings.token_key or secrets.token_hex(16),
    )
    # Reject an invalid key now, because the servers are slow to start.
    tokens_of(settings, dev=True).issue("dev")
    with RedisServer() as redis, start_database() as database:
        if database.kind == "sqlite":
            _log.warning("CALL zzol_record needs MariaDB or MySQL", extra={"database": database.description})
        yield msgspec.structs.replace(settings, database_url=database.url, redis_url=redis.url, schema=None)


class DevPage:
    """Serves the development page, and buffers the most recent messages for it."""

    def __init__(self, relay: Relay, hub: Hub, address: str) -> None:
        self._relay = relay
        self._hub = hub
        self._address = address
        self._messages: deque[dict[str, Any]] = deque(maxlen=_MAX_MESSAGES)
        self._numbers = itertools.count(1)
        self._subscriptions = [relay.subscribe(stream, self._on_entries, batch=True) for stream in relay.streams]

    async def start(self) -> Self:
        """Subscribe to all streams. The subscriptions last until the relay stops."""
        for subscription in self._subscriptions:
            await subscription.start()
        return self

    def routes(self) -> list[BaseRoute]:
        # Check the Host header, or another website could read the keys through DNS rebinding.
        guards = [Middleware(SecurityHeaders), Middleware(HostCheck, hosts=_LOOPBACK)]
        return [
            Route("/", lambda request: FileResponse(_STATIC / "index.html"), middleware=guards),
            Route("/dev/state", self._state, middleware=guards),
            Mount("/dev", StaticFiles(directory=_STATIC), middleware=guards),
            Mount("/dashboard", self._relay.dashboard(no_auth=True, hosts=_LOOPBACK)),
        ]

    def welcome(self) -> str:
        lines = [f"  {name:10} {value}" for name, value in self._facts().items()]
        lines += [f"\n{title}:\n\n{command}" for title, command in self._commands().items()]
        return "\n".join(
            ["", *lines, f"\nOpen {self._address}/ to see the messages. Ctrl-C stops the server and deletes its data."]
        )

    def _facts(self) -> dict[str, str]:
        settings = self._relay.settings
        tokens = tokens_of(settings, dev=True)
        return {
            "WebSocket": f"ws{self._address.removeprefix('http')}{SOCKET_PATH}",
            "Token": tokens.issue("dev", allow=list(self._relay.streams), lifetime=_TOKEN_LIFETIME_SECONDS),
            "Token key": settings.token_key,
            "API": f"{self._address}/api",
            "API key": settings.api_key,
            "Streams": ", ".join(
                name + " (durable)" * bool(each.durable) for name, each in self._relay.streams.items()
            ),
            "Database": settings.database_url,
            "Redis": settings.redis_url,
        }

    def _commands(self) -> dict[str, str]:
        settings = self._relay.settings
        url = make_url(settings.database_url)
        header = shlex.quote(f"X-API-Key: {settings.api_key}")
        publish = {
            "Publish over HTTP": f"curl {self._address}/api/publish \\\n  -H {header} \\\n"
            """  -d '{"channel": "room:lobby", "data": {"text": "hello"}}'"""
        }
        if url.get_backend_name() == "sqlite":
            return publish
        client = "mariadb" if shutil.which("mariadb") else "mysql"
        return {
            "Record in a transaction": f"{client} -h {url.host} -P {url.port} -u {url.username} \\\n"
            f'  -p{url.password} {url.database} -e "BEGIN;\n'
            "  CALL zzol_record('room:lobby', 'booked',\n    JSON_OBJECT('guest', 'ann'));\n  COMMIT\"",
            **publish,
            "Set up a shell for the examples": f"export MYSQL_HOST={url.host} MYSQL_TCP_PORT={url.port}\n"
            f"export MYSQL_DATABASE={url.database} MYSQL_USER={url.username}\nexport MYSQL_PWD={url.password}\n"
            f"export ZZOL_TOKEN_KEY={shlex.quote(settings.token_key)}",
        }

    async def _state(self, request: Request) -> Response:
        return JSONResponse(
            {
                "channel": _MIRROR_CHANNEL,
                "facts": self._facts(),
                "commands": self._commands(),
                "messages": list(self._messages),
            }
        )

    def _on_entries(self, stream: str, entries: Sequence[Entry]) -> None:
        messages = [
            {
                "number": next(self._numbers),
                "time": entry.milliseconds,
                "channel": entry.channel,
                "type": entry.type,
                "sequence": entry.sequence,
                "data": entry.data[:_SHOWN_BYTES].decode(errors="replace") + "…" * (len(entry.data) > _SHOWN_BYTES),
            }
            for entry in entries[-_MAX_MESSAGES:]
        ]
        self._messages.extend(messages)
        self._hub.send(_MIRROR_CHANNEL, messages)
