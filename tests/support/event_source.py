"""One response of ``/connection/events``, read as a browser does."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import aiohttp

from loadtest.harness.server_sent_events import EventParser, ServerSentEvent
from tests.support.waiting import until


class Listening:
    """``text`` is all that has come. ``events`` are those that the test has not taken yet."""

    def __init__(self, response: aiohttp.ClientResponse, last_event_id: str) -> None:
        self.response = response
        self.status = response.status
        self.parser = EventParser(last_event_id)
        self.text = b""
        self.events: list[ServerSentEvent] = []
        self._reader = asyncio.create_task(self._read())

    async def take(self, count: int = 1) -> list[ServerSentEvent]:
        await until(lambda: len(self.events) >= count or self._reader.done(), 30)
        taken = self.events[:count]
        del self.events[:count]
        assert len(taken) == count, self.text[-1000:]
        return taken

    async def gets(self, *expected: Any) -> None:
        """The next events. A name stands for an event of the hub, and anything else for the data of a message."""
        events = await self.take(len(expected))
        assert [json.loads(each.data) if each.name == "message" else each.name for each in events] == list(expected)

    async def ended(self) -> list[tuple[str, Any]]:
        """Wait for the end of the response. Returns the names and the data of the remaining events."""
        await asyncio.wait_for(self._reader, 30)
        return [(each.name, json.loads(each.data)) for each in self.events]

    async def leave(self) -> str:
        """Returns the id with which a browser would come back."""
        self.response.close()
        await asyncio.wait_for(self._reader, 30)
        return self.parser.last_event_id

    async def _read(self) -> None:
        with suppress(aiohttp.ClientError):
            async for received in self.response.content.iter_any():
                self.text += received
                self.events += self.parser.feed(received)


@asynccontextmanager
async def listeners() -> AsyncIterator[Callable[..., Awaitable[Listening]]]:
    """``await listen(base_url, *channels, id=..., headers=..., **query)`` returns when the head has come."""
    opened: list[Listening] = []

    async def listen(base: str, *channels: str, id: str = "", headers: Any = (), ssl: Any = True, **query: str):
        parameters = [*(("channel", each) for each in channels), *query.items()]
        sent = dict(headers) | ({"Last-Event-ID": id} if id else {})
        response = await session.get(f"{base}/connection/events", params=parameters, headers=sent, ssl=ssl)
        opened.append(Listening(response, id))
        return opened[-1]

    async with aiohttp.ClientSession() as session:
        try:
            yield listen
        finally:
            for each in opened:
                await each.leave()
