"""Measures the kernel's send queue, which takes many seconds of a slow client's messages before a write blocks.

A smaller queue would show the lag too, but it would lower the throughput and the size of the bursts that fit.
"""

from __future__ import annotations

import asyncio
import sys

_SIOCOUTQNSD = 0x894B
"""Linux's request for the unsent bytes. It leaves out those in flight, so a long round trip is no lag."""

try:
    from fcntl import ioctl
except ImportError:
    _IS_SUPPORTED = False
else:
    _IS_SUPPORTED = sys.platform == "linux"


def unsent_in_kernel(transport: asyncio.BaseTransport) -> int:
    """The bytes that the kernel has taken and not sent yet. 0 unless this is an open TCP connection on Linux."""
    if not _IS_SUPPORTED or transport.is_closing():
        return 0
    connected = transport.get_extra_info("socket")
    if connected is None:
        return 0
    try:
        count = ioctl(connected.fileno(), _SIOCOUTQNSD, bytes(4))
    except (OSError, ValueError):
        return 0
    return int.from_bytes(count, sys.byteorder)
