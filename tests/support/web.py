"""Helpers for tests that start a web server."""

import json
import re
import socket
import time
from typing import Any

from tests.support.dashboard import Visitor
from tests.support.processes import Child

_ABOUT_THE_PROBE = re.compile(r"opening handshake failed\n.*?did not receive a valid HTTP request\n", re.DOTALL)
"""What websockets before version 17 logs when ``answers`` connects and sends nothing."""


def has_logged_a_traceback(server: Child) -> bool:
    return "Traceback" in _ABOUT_THE_PROBE.sub("", server.errors, count=1)


def answers(server: Child, port: int, timeout: float = 60.0) -> None:
    """Wait until a server listens on ``port``. Fails the test if ``server`` ends, or takes too long."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), 1.0).close()
        except OSError:
            if not server.running or time.monotonic() > deadline:
                raise AssertionError(f"no server on port {port}:\n{server.errors[-4000:]}") from None
            time.sleep(0.02)
        else:
            return


def request(port: int, path: str, method: str = "POST") -> tuple[int, Any]:
    """Send a request; returns the status, and the response, decoded if it is JSON."""
    answer = Visitor(port).ask(method, path, None)
    is_json = answer.text.startswith(("{", '"', "null"))
    return answer.status, json.loads(answer.text) if is_json else answer.text
