"""Adds backpressure to Daphne.

Daphne's ``send`` never waits, so a response that does not end would fill the memory if its client does not read.

The one private detail that this file relies on: ``send`` is a ``functools.partial`` whose first argument is Twisted's
request. If that changes, responses still work. ``tests/django/test_http_transports.py`` covers it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

from zzol_relay.django.handshakes import Message, Send


@contextlib.contextmanager
def waiting_send(send: Send) -> Iterator[Send]:
    """A ``send`` that waits for a slow client, like that of other servers."""
    arguments = getattr(send, "args", ())
    if not arguments or not hasattr(arguments[0], "registerProducer"):
        yield send
        return
    producer = _Producer(send, request=arguments[0])
    try:
        yield producer.send
    finally:
        producer.abort_if_unfinished()


class _Producer:
    """A "push producer" of Twisted, which pauses it while the socket's buffer is full."""

    def __init__(self, send: Send, request: Any) -> None:
        self._send = send
        self._request = request
        self._is_registered = False
        self._may_send = asyncio.Event()
        self._may_send.set()

    async def send(self, message: Message) -> None:
        await self._may_send.wait()
        goes_on = bool(message.get("more_body"))
        if goes_on != self._is_registered and self._is_connected():
            self._is_registered = goes_on
            if goes_on:
                self._request.registerProducer(self, streaming=True)
            else:
                self._request.unregisterProducer()
        await self._send(message)

    def abort_if_unfinished(self) -> None:
        if self._is_registered and self._is_connected():
            self._request.transport.abortConnection()

    def _is_connected(self) -> bool:
        return getattr(self._request, "channel", None) is not None

    # Twisted calls the following methods.

    def pauseProducing(self) -> None:  # noqa: N802
        self._may_send.clear()

    def resumeProducing(self) -> None:  # noqa: N802
        self._may_send.set()

    def stopProducing(self) -> None:  # noqa: N802
        self._may_send.set()
