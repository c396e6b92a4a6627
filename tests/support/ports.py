"""Ports that no other test takes."""

import atexit
import os
import socket

from zzol_relay.embedded import process

_socket = socket.socket()
_socket.bind((process.HOST, 0))
atexit.register(_socket.close)

NOBODY = f"{process.HOST}:{_socket.getsockname()[1]}"
"""An address that refuses connections. It is bound, so no server can begin to listen there."""


def keep_apart() -> None:
    """Give each process of the run ports of its own. A port looks free to the others while its server restarts."""
    count = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    own = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % count
    bind = process._bind
    process._bind = lambda port: bind(port - port % count + own if port else 0)
