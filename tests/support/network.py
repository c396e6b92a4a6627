"""A network of the test's own, in which packets can get lost.

A proxy that holds bytes back still answers TCP's probes. A NAT that forgets a connection, or a host that vanishes, does
not. So the test's thread moves into a network namespace that has only 127.0.0.1. Threads, programs and servers that it
starts from then on are in there too. This needs Linux, root, and the programs ``ip`` and ``tc`` of iproute2.
"""

import ctypes
import os
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.requirements import skip_or_fail

__all__ = ["Network", "network", "own_network"]

_HOST = "127.0.0.1"
_NAMESPACE = "/proc/thread-self/ns/net"
_CLONE_NEWNET = 0x40000000
_ESTABLISHED = "01"


class Network:
    """Get one from ``own_network``. Each method has taken effect when it returns."""

    def __init__(self, outside: ThreadPoolExecutor, at_end: ExitStack) -> None:
        self._outside = outside
        self._at_end = at_end
        self._namespace = os.readlink(_NAMESPACE)
        self._run("ip link set lo up")
        # Packets are dropped by sending them to a link that has no address. So their sender gets no error.
        self._run("ip link add void type veth peer name void-end")
        self._run("ip link set void up")
        self._run("ip link set void-end up")
        self._run("tc qdisc add dev lo ingress")

    def reach(self, port: int) -> None:
        """Make a server that runs outside available at its usual address.

        The server's own sockets notice no dropped packets. If they have to, start it inside.
        """
        listener = socket.create_server((_HOST, port), backlog=256)
        self._at_end.callback(_close, listener)
        threading.Thread(target=self._accept, args=(listener, port), name=f"network-{port}", daemon=True).start()

    def connections(self, port: int) -> list[int]:
        """The ports of the clients that are connected to this one."""
        rows = [line.split() for line in Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:]]
        established = [(local, remote) for _, local, remote, state, *_ in rows if state == _ESTABLISHED]
        return [_port(local) for local, remote in established if _port(remote) == port]

    def forget_connections(self, port: int) -> None:
        """Drop all packets of the connections to this port that exist now, as a NAT does. New connections work."""
        for client in self.connections(port):
            self._drop(f"match ip sport {client} 0xffff match ip dport {port} 0xffff")
            self._drop(f"match ip sport {port} 0xffff match ip dport {client} 0xffff")

    def drop(self, port: int) -> None:
        """Drop all packets to and from this port, also those of new connections."""
        self._drop(f"match ip dport {port} 0xffff")
        self._drop(f"match ip sport {port} 0xffff")

    def heal(self) -> None:
        """Let all packets pass again."""
        self._run("tc filter del dev lo ingress")

    def _drop(self, matches: str) -> None:
        self._run(f"tc filter add dev lo ingress protocol ip u32 {matches} action mirred egress redirect dev void")

    def _run(self, command: str) -> None:
        assert os.readlink(_NAMESPACE) == self._namespace, "this thread is not in the test's network"
        done = subprocess.run(command.split(), capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, f"{command}: {done.stderr}"

    def _accept(self, listener: socket.socket, port: int) -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError:
                return
            try:
                server = self._outside.submit(socket.create_connection, (_HOST, port)).result()
            except (OSError, RuntimeError):
                # The server is down, or the test has ended.
                client.close()
                continue
            for source, sink in ((client, server), (server, client)):
                self._at_end.callback(_close, source)
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=_forward, args=(source, sink), name=f"network-{port}", daemon=True).start()


@contextmanager
def own_network() -> Iterator[Network]:
    """This thread is in a new network until the block ends. Skips the test if it cannot be; with ``CI=true``, fails."""
    if sys.platform != "linux" or not (shutil.which("ip") and shutil.which("tc")):
        skip_or_fail("dropping packets needs Linux, and ip and tc (Debian: iproute2)")
    libc = ctypes.CDLL(None, use_errno=True)
    with ExitStack() as at_end:
        home = at_end.enter_context(open(_NAMESPACE))
        outside = at_end.enter_context(ThreadPoolExecutor(1, "network-outside"))
        # This starts its thread, which stays outside.
        outside.submit(int).result()
        if libc.unshare(_CLONE_NEWNET) != 0:
            skip_or_fail(f"a network namespace needs root: {os.strerror(ctypes.get_errno())}")
        try:
            yield Network(outside, at_end)
        finally:
            went_home = libc.setns(home.fileno(), _CLONE_NEWNET) == 0
            assert went_home, os.strerror(ctypes.get_errno())


@pytest.fixture
def network(engine: Any, database_server: Any, redis_server: Any, _relays: ExitStack) -> Iterator[Network]:
    """The test runs in its own network, where the shared database and Redis have their usual URLs.

    Connections that other fixtures have opened before stay outside, and lose nothing. ``engine`` has none of these.
    """
    engine.dispose()
    with own_network() as own:
        own.reach(database_server.port)
        own.reach(redis_server.port)
        yield own
        own.heal()
        _relays.close()
        engine.dispose()


def _port(address: str) -> int:
    return int(address.partition(":")[2], 16)


def _forward(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


def _close(end: socket.socket) -> None:
    # Unlike close(), this wakes a thread that waits for the socket.
    with suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
    end.close()
