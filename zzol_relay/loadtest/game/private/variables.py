"""Environment variables that point the user's commands at the private servers and at each other."""

from __future__ import annotations

import dataclasses
import os

from sqlalchemy import URL

from zzol_relay.base.config.settings import ENV_PREFIX
from zzol_relay.embedded.process import HOST

PREFIX = "ZZOLTEST_"
"""The prefix of the load test's own variables.

A game may already use plain names such as ``PORT`` or ``DB_HOST``, and a relay rejects unknown ``ZZOL_`` variables.
"""
BACKEND_PORT = f"{PREFIX}BACKEND_PORT"
USE_THE_VARIABLES = f"must read the server addresses from {ENV_PREFIX}DATABASE_URL and {ENV_PREFIX}REDIS_URL"

_REMOVED_VARIABLES = {
    f"{ENV_PREFIX}{name}{ending}" for name in ("DATABASE_URL", "REDIS_URL", "SCHEMA") for ending in ("", "_FILE")
}


@dataclasses.dataclass(frozen=True, slots=True)
class Addresses:
    database: URL
    redis_url: str
    backend_port: int
    server_port: int | None = None
    """The first web server's port. None for the web servers themselves, which use ``{port}`` instead."""

    def with_server(self, port: int) -> Addresses:
        return dataclasses.replace(self, server_port=port)

    def with_user(self, name: str) -> Addresses:
        return dataclasses.replace(self, database=self.database.set(username=name))

    def environment(self) -> dict[str, str]:
        """Return a command's environment, keeping the user's other settings so that the test exercises them."""
        kept = {name: value for name, value in os.environ.items() if name.upper() not in _REMOVED_VARIABLES}
        ours = {
            # Don't lose buffered output when a command is killed.
            "PYTHONUNBUFFERED": "1",
            f"{ENV_PREFIX}DATABASE_URL": self.database.render_as_string(hide_password=False),
            f"{ENV_PREFIX}REDIS_URL": self.redis_url,
            BACKEND_PORT: str(self.backend_port),
            f"{PREFIX}BACKEND_URL": f"http://{HOST}:{self.backend_port}",
        }
        if self.server_port is not None:
            ours[f"{PREFIX}SERVER_URL"] = f"http://{HOST}:{self.server_port}"
        return kept | ours | self._parts_of_the_database()

    def _parts_of_the_database(self) -> dict[str, str]:
        url = self.database
        if url.get_backend_name() == "sqlite":
            return {}
        return {
            f"{PREFIX}DB_HOST": str(url.host),
            f"{PREFIX}DB_PORT": str(url.port),
            f"{PREFIX}DB_DATABASE": str(url.database),
            f"{PREFIX}DB_USERNAME": str(url.username),
            f"{PREFIX}DB_PASSWORD": str(url.password),
        }
