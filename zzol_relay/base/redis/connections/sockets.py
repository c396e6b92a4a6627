"""Open an asyncio connection to a host that may have several addresses.

Attempts are staggered and overlap ("Happy Eyeballs", RFC 8305), so an address that drops packets doesn't use up the
whole timeout. asyncio's own implementation would resolve the name in the application's executor, and uvloop has none.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import ssl
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from zzol_relay.base.background.tasks import start_task
from zzol_relay.base.background.thread_pool import ThreadPool

ProtocolT = TypeVar("ProtocolT", bound=asyncio.BaseProtocol)

_MAX_STAGGER_SECONDS = 0.25

_lookup_threads = ThreadPool("lookup", 8)
"""Threads for DNS lookups. By default, asyncio would use the loop's executor, which belongs to the application."""


async def connect_to(
    host: str, port: int, protocol: Callable[[], ProtocolT], tls: ssl.SSLContext | None, timeout: float
) -> tuple[asyncio.Transport, ProtocolT]:
    """Return the first connection to any of the host's addresses. Raises ``OSError`` if all attempts fail.

    The caller enforces ``timeout``. Here, it only paces the attempts so that every address gets its turn.
    """
    loop = asyncio.get_running_loop()

    async def attempt(address: str) -> tuple[asyncio.Transport, ProtocolT]:
        return await loop.create_connection(protocol, address, port, ssl=tls, server_hostname=host if tls else None)

    addresses = await _addresses(host, port)
    if not addresses:
        raise OSError(f"{host} has no address")
    if len(addresses) == 1:
        return await attempt(addresses[0])
    stagger = min(_MAX_STAGGER_SECONDS, timeout / (len(addresses) + 1))
    return await _race(attempt, deque(addresses), stagger)


async def _race(
    attempt: Callable[[str], Coroutine[Any, Any, tuple[asyncio.Transport, ProtocolT]]],
    untried: deque[str],
    stagger: float,
) -> tuple[asyncio.Transport, ProtocolT]:
    """Start another attempt after each failure or ``stagger`` seconds, until one succeeds."""
    attempts: list[asyncio.Task[tuple[asyncio.Transport, ProtocolT]]] = []
    failure = OSError()
    try:
        while untried or attempts:
            if untried:
                attempts.append(start_task(attempt(untried.popleft()), name="zzol-relay-connect"))
            await asyncio.wait(attempts, timeout=stagger if untried else None, return_when=asyncio.FIRST_COMPLETED)
            for ended in [each for each in attempts if each.done()]:
                attempts.remove(ended)
                try:
                    return ended.result()
                except ssl.SSLError as error:
                    # We reached the server. Don't try more addresses, since their errors would hide the TLS problem.
                    untried.clear()
                    failure = error
                except OSError as error:
                    if not isinstance(failure, ssl.SSLError):
                        failure = error
        raise failure
    finally:
        for unused in attempts:
            unused.cancel()
            unused.add_done_callback(_close_if_connected)


def _close_if_connected(attempt: asyncio.Task[tuple[asyncio.Transport, ProtocolT]]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        transport, _ = attempt.result()
        transport.abort()


async def _addresses(host: str, port: int) -> list[str]:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        found = await _lookup_threads.run(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        # getnameinfo() preserves the scope ID (interface) of a link-local address.
        return [socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for *_, address in found]
    return [host]
