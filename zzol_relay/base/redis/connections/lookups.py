"""Connects to a host by its name, without the event loop's default executor, which asyncio uses for the lookup."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import ssl
from collections.abc import Callable
from typing import TypeVar

from zzol_relay.base.background.thread_pool import ThreadPool

ProtocolT = TypeVar("ProtocolT", bound=asyncio.BaseProtocol)

_threads = ThreadPool("lookup", 8)


async def connect_to(
    host: str, port: int, protocol: Callable[[], ProtocolT], tls: ssl.SSLContext | None
) -> tuple[asyncio.Transport, ProtocolT]:
    """Like ``loop.create_connection``. It tries each address of the host, and raises the ``OSError`` of the last."""
    loop = asyncio.get_running_loop()
    failure = OSError(f"{host} has no address")
    for address in await _addresses(host, port):
        try:
            return await loop.create_connection(protocol, address, port, ssl=tls, server_hostname=host if tls else None)
        except ssl.SSLError:
            # The server has answered. The refusal of another address would hide what is wrong.
            raise
        except OSError as error:
            failure = error
    raise failure


async def _addresses(host: str, port: int) -> list[str]:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        found = await _threads.run(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        # This keeps the interface of a link-local address.
        return [socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for *_, address in found]
    return [host]
