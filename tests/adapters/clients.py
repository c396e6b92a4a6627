"""WebSocket clients that record each frame as it is on the wire."""

import ast
import json
import socket
import threading
from contextlib import ExitStack, suppress

from socketio.msgpack_packet import MsgPackPacket
from socketio.packet import CONNECT, EVENT, Packet
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from tests.adapters.programs.steps import NAMESPACES

_CONNECT_TIMEOUT_SECONDS = 90


class Client:
    """``ids`` has the server's name for this client, by namespace. It reads only after ``start_reading()``."""

    def __init__(self, server, path):
        self.server = server
        self.frames = []
        self.ids = {}
        self._socket = socket.socket()
        # With a fixed size, the kernel does not buffer megabytes for a client that does not read.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 * 1024)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.connect(("127.0.0.1", server.port))
        self._stack = ExitStack()
        self._connection = self._stack.enter_context(
            connect(
                f"ws://127.0.0.1:{server.port}{path}",
                sock=self._socket,
                compression=None,
                ping_interval=None,
                open_timeout=_CONNECT_TIMEOUT_SECONDS,
            )
        )
        self._reader = threading.Thread(target=self._read, daemon=True)

    @property
    def id(self):
        return self.ids["/"]

    def start_reading(self):
        if self._reader.ident is None:
            self._reader.start()

    def has_just_got(self, word):
        return any(word in str(frame) for frame in self.frames[-50:])

    def close(self):
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self.start_reading()
        self._reader.join()
        self._stack.close()

    def _next(self):
        return self._connection.recv(_CONNECT_TIMEOUT_SECONDS)

    def _read(self):
        with suppress(ConnectionClosed):
            for frame in self._connection:
                self.frames.append(frame)


class SocketIOClient(Client):
    """It is connected to all namespaces."""

    def __init__(self, server, *, uses_msgpack):
        super().__init__(server, "/socket.io/?EIO=4&transport=websocket")
        self._packet_class = MsgPackPacket if uses_msgpack else Packet
        assert self._next().startswith("0")
        for namespace in NAMESPACES:
            self._send(CONNECT, None, namespace)
            frame = self._next()
            answer = self._packet_class(encoded_packet=frame if uses_msgpack else frame.removeprefix("4"))
            self.ids[namespace] = answer.data["sid"]

    def request(self, number, namespace="/"):
        self._send(EVENT, ["run", number], namespace)

    def values(self):
        return [json.loads(frame.removeprefix("42"))[1] for frame in self.frames]

    def _send(self, kind, data, namespace):
        encoded = self._packet_class(kind, data=data, namespace=namespace).encode()
        self._connection.send(encoded if isinstance(encoded, bytes) else f"4{encoded}")


class ChannelsClient(Client):
    def __init__(self, server, consumer):
        super().__init__(server, f"/{consumer}")
        self.ids["/"] = self._next()

    def request(self, number, namespace="/"):
        self._connection.send(str(number))

    def values(self):
        return [ast.literal_eval(frame)["value"] for frame in self.frames]
