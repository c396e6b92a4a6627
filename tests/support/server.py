"""``zzol-relay serve`` as a process, and a bare WebSocket client that shows exactly what it sends."""

import contextlib
import json
import os
import shutil
import time
from collections.abc import Iterator
from typing import Any

import jwt
import requests
from websockets.sync.client import ClientConnection, connect

from tests.support.node import node_env
from tests.support.processes import Child
from tests.support.requirements import skip_or_fail

API_KEY = "api-key-of-the-tests"
TOKEN_KEY = "token-key-of-the-tests-with-32-bytes"
KEYS = {"ZZOL_API_KEY": API_KEY, "ZZOL_TOKEN_KEY": TOKEN_KEY}

_PROGRAM = """
    import os, sys
    os.dup2(1, 2)
    sys.path.insert(0, os.environ["PYTHONPATH"].split(os.pathsep)[0])
    from zzol_relay.cli import main
    main()
"""


def token(user: str = "ann", key: str = TOKEN_KEY, **claims: Any) -> str:
    return jwt.encode({"sub": user, "exp": int(time.time()) + 3600, **claims}, key)


class Server(Child):
    """Runs on a free port. Its log is in ``lines``."""

    def __init__(self, *arguments: str, **env: str) -> None:
        super().__init__(_PROGRAM, "--log-level", "info", "serve", "--port", "0", *arguments, env=os.environ | env)
        try:
            line = line_with(self, "serving address=")
        except BaseException:
            self.close()
            raise
        self.url = line.partition("address=")[2].split()[0]
        self.port = int(self.url.rpartition(":")[2])
        self.socket_url = f"ws://127.0.0.1:{self.port}/connection/websocket"

    def get(self, path: str, **headers: str) -> requests.Response:
        return requests.get(self.url + path, headers=headers, timeout=30)

    def post(self, method: str, body: Any, key: str = API_KEY) -> requests.Response:
        data = json.dumps(body) if isinstance(body, dict) else body
        return requests.post(f"{self.url}/api/{method}", data, headers={"X-API-Key": key}, timeout=30)

    @contextlib.contextmanager
    def client(self, token: str, *channels: str, **options: Any) -> Iterator["Socket"]:
        with connect(self.socket_url, proxy=None, open_timeout=30, **options) as connection:
            client = Socket(connection)
            assert "connect" in client.ask("connect", token=token)
            for channel in channels:
                assert "subscribe" in client.ask("subscribe", channel=channel)
            yield client


class Socket:
    def __init__(self, connection: ClientConnection) -> None:
        self.connection = connection
        self._lines: list[str] = []

    def ask(self, command: str, **fields: Any) -> Any:
        self.connection.send(json.dumps({"id": 1, command: fields}))
        return json.loads(self._line('{"id"'))

    def publication(self) -> str:
        """The next publication, as it was sent."""
        return self._line('"pub":')

    def _line(self, part: str) -> str:
        while not (found := [line for line in self._lines if part in line.partition('"data"')[0]]):
            self._lines += str(self.connection.recv(30)).split("\n")
        self._lines.remove(found[0])
        return found[0]


def program(*command: object, directory: object = ".", **env: str) -> Child:
    """Start a program that is not Python. Without it the test is skipped; in CI it fails."""
    if shutil.which(str(command[0])) is None:
        skip_or_fail(f"{command[0]} is not installed")
    script = "import os, sys; os.dup2(1, 2); os.chdir(sys.argv[1]); os.execvp(sys.argv[2], sys.argv[2:])"
    return Child(script, str(directory), *map(str, command), env=node_env() | env)


def line_with(child: Child, text: str) -> str:
    """Wait for the first line that contains ``text``."""
    count = 1
    while text not in (line := child.wait_for_line("", 90, count)):
        count += 1
    return line
