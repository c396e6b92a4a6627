"""A WebSocket client that sends and returns data as bytes, in JSON or in Protobuf."""

import asyncio
import contextlib
import io
import itertools
import json
from collections import defaultdict
from typing import Any

import msgspec
from centrifuge.protocol import client_pb2
from google.protobuf import proto
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed


class _Publication(msgspec.Struct):
    data: msgspec.Raw
    tags: dict[str, str]


class _Part(msgspec.Struct):
    """A push, a result or an error."""

    channel: str = ""
    pub: _Publication | None = None
    publications: list[_Publication] = []
    epoch: str = ""
    offset: int = 0
    recovered: bool = False
    code: int = 0
    temporary: bool = False


class _Reply(msgspec.Struct):
    id: int = 0
    error: _Part = msgspec.field(default_factory=_Part)
    push: _Part | None = None
    subscribe: _Part | None = None
    history: _Part | None = None


class Wire:
    """``live`` has the publications of each channel. Replies look the same in both encodings."""

    def __init__(self, websocket: Any) -> None:
        self.websocket = websocket
        self.binary = websocket.subprotocol is not None
        self.live: dict[str, list[Any]] = defaultdict(list)
        self.replies: dict[int, asyncio.Future[Any]] = defaultdict(asyncio.Future)
        self._ids = itertools.count(1)
        self._reader = asyncio.create_task(self._read())

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, url: str, token: str, binary: bool) -> Any:
        protocols: Any = ["centrifuge-protobuf"] if binary else None
        async with connect(url, proxy=None, subprotocols=protocols, max_size=None, open_timeout=60) as websocket:
            wire = cls(websocket)
            assert not (await wire.ask("connect", token=token)).error.code
            yield wire

    def command(self, id_: int, name: str, data: bytes | None = None, **fields: Any) -> bytes:
        if self.binary:
            output = io.BytesIO()
            proto.serialize_length_prefixed(
                client_pb2.Command(id=id_, **{name: {"data": data} | fields if data else fields}), output
            )
            return output.getvalue()
        request = json.dumps(fields).encode()
        if data is not None:
            request = b'{"data":' + data + (b"," if fields else b"") + request[1:]
        return b'{"id":%d,"%b":%b}\n' % (id_, name.encode(), request)

    async def ask(self, name: str, data: bytes | None = None, **fields: Any) -> Any:
        id_ = next(self._ids)
        await self.websocket.send(self.command(id_, name, data, **fields))
        return await self.reply(id_)

    async def reply(self, id_: int) -> Any:
        await asyncio.wait((self.replies[id_], self._reader), timeout=60, return_when=asyncio.FIRST_COMPLETED)
        assert self.replies[id_].done(), f"no reply; the close code is {self.websocket.close_code}"
        return self.replies[id_].result()

    async def _read(self) -> None:
        with contextlib.suppress(ConnectionClosed):
            async for message in self.websocket:
                for reply in self._replies(message):
                    if reply.id:
                        self.replies[reply.id].set_result(reply)
                    elif reply.push and reply.push.channel:
                        self.live[reply.push.channel].append(reply.push.pub)
                    else:
                        await self.websocket.send(b"\0" if self.binary else "{}")

    def _replies(self, message: Any) -> list[Any]:
        if not self.binary:
            return [msgspec.json.decode(line, type=_Reply) for line in message.split("\n")]
        source = io.BytesIO(message)
        return list(iter(lambda: proto.parse_length_prefixed(client_pb2.Reply, source), None))
