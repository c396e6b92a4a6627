import contextlib
from collections.abc import Callable, Iterator

import pytest

from tests.server.raw_http import talk  # noqa: F401 - a fixture
from tests.support.server import KEYS, Server


@pytest.fixture
def server_env(database_url, redis_server) -> dict[str, str]:
    """The environment for ``zzol-relay serve``: the test's database, Redis and keys."""
    return {"ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_server.url, **KEYS}


@pytest.fixture
def serve(server_env, tmp_path) -> Iterator[Callable[..., Server]]:
    """``serve(toml, **env)`` starts a server with ``--migrate``, and kills it at the end of the test."""
    with contextlib.ExitStack() as stack:

        def start(config: str, **env: str) -> Server:
            path = tmp_path / "relay.toml"
            path.write_text(config)
            return stack.enter_context(Server("--migrate", "--config", str(path), **(server_env | env)))

        yield start
