"""The official clients, as a test sees them. Each runs in a driver, which obeys commands and reports all events."""

import json
import queue
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from websockets.sync.server import ServerConnection

from tests.hub.sdk.server import TOKENS

MAX_WAIT = 60
"""Seconds to wait for anything."""


class Client:
    """One library in one format. Its name, such as ``node-oldest-protobuf``, is also its user."""

    def __init__(self, name: str, control: ServerConnection) -> None:
        self.name = name
        self.control = control
        self.results: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.events: dict[tuple[str, str], list[Any]] = defaultdict(list)

    def listen(self) -> None:
        for message in self.control:
            event, channel, value = json.loads(message)
            if event == "result":
                self.results.put(value)
            else:
                self.events[event, channel].append(value)

    def seen(self, event: str, channel: str = "") -> list[Any]:
        """The values of all events of this name, of a subscription or of the connection."""
        return list(self.events.get((event, channel), ()))

    def data(self, channel: str) -> list[Any]:
        return [publication["data"] for publication in self.seen("publication", channel)]

    def recovered(self, channel: str) -> list[bool]:
        return [each["recovered"] for each in self.seen("subscribed", channel)]

    def token(self, lifetime: float = 3600) -> str:
        return TOKENS.issue(self.name, allow=["room", "chat"], lifetime=lifetime, info={"seat": 1})


class Clients(list[Client]):
    """Clients that go through a test together. Where a value differs between them, pass a function of the client."""

    def do(self, *command: Any) -> list[Any]:
        """Let all of them run a command of the drivers; returns their results."""
        return self.do_all([command])[0]

    def do_all(self, commands: Sequence[Sequence[Any]]) -> list[list[Any]]:
        for client in self:
            for command in commands:
                client.control.send(json.dumps([_of(client, part) for part in command]))
        return [[client.results.get(timeout=MAX_WAIT) for client in self] for _ in commands]

    def check(self, *command: Any, gives: Any = None) -> None:
        results = {client.name: result for client, result in zip(self, self.do(*command), strict=True)}
        assert results == {client.name: _of(client, gives) for client in self}

    def connect(
        self, port: int, *channels: str, token: Any = Client.token, next_token: Any = "", ping_timeout: float = 60
    ) -> None:
        """Connect and subscribe. ``ping_timeout`` is how late a ping of the server may be."""
        self.check("connect", f"ws://127.0.0.1:{port}/", token, next_token, ping_timeout)
        self.do_all([("subscribe", channel) for channel in channels])
        self.wait(lambda client: all(client.recovered(channel) for channel in channels))

    def wait(self, value: Callable[[Client], Any], expected: Any = True) -> None:
        """Wait until ``value(client) == expected`` for all of them."""
        deadline = time.monotonic() + MAX_WAIT
        while wrong := [client for client in self if value(client) != _of(client, expected)]:
            assert time.monotonic() < deadline, (
                f"{[client.name for client in wrong]}: {value(wrong[0])} instead of {_of(wrong[0], expected)}; "
                f"last events: { {key: values[-3:] for key, values in sorted(wrong[0].events.items())[:20]} }"
            )
            time.sleep(0.02)

    def without(self, *prefixes: str) -> "Clients":
        return Clients(client for client in self if not client.name.startswith(prefixes))


def _of(client: Client, value: Any) -> Any:
    return value(client) if callable(value) else value
