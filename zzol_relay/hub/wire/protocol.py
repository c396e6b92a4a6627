"""Client commands and their JSON encoding, following version 2 of the Centrifuge client protocol."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Annotated, Any, Protocol

import msgspec
from msgspec import Meta, Raw, Struct

from zzol_relay.base.events.client_json import encode_for_client
from zzol_relay.base.events.data import encode_like_event_data

Reply = dict[str, Any]
"""A message to a client, using the protocol's field names. Application data is embedded as ``Raw`` JSON."""

_Offset = Annotated[int, Meta(ge=0, lt=1 << 53)]
_encode = msgspec.json.Encoder(enc_hook=encode_like_event_data).encode
# Extracts a command's ID and request name without parsing the request body. SDKs put the ID before or after the body.
_OUTLINE = re.compile(
    rb'\s*\{\s*(?:"id"\s*:\s*(?P<before>\d{1,10})\s*,\s*)?"(?P<name>\w+)"\s*:\s*\{'
    rb'(?:.*\}\s*,\s*"id"\s*:\s*(?P<behind>\d{1,10})|.*\})\s*\}\s*'
)


class _Since(Struct):
    offset: _Offset = 0
    epoch: str = ""


class _Recovery(_Since):
    recover: bool = False


class Request(Struct):
    """The fields of all commands. Each command uses a few of them."""

    channel: str = ""
    token: str | None = None
    data: Raw = Raw()
    method: str = ""
    recover: bool = False
    offset: _Offset = 0
    epoch: str = ""
    join_leave: bool = False
    flag: int = 0
    type: int = 0
    tf: Any = None
    limit: int = 0
    since: _Since | None = None
    reverse: bool = False
    name: Any = None
    version: Any = None
    subs: dict[str, _Recovery] | None = None


class Command(Struct):
    """A client's command, with one request. A pong has no request and no ``id``."""

    id: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    rpc: Request | None = None
    publish: Request | None = None
    connect: Request | None = None
    refresh: Request | None = None
    subscribe: Request | None = None
    sub_refresh: Request | None = None
    unsubscribe: Request | None = None
    presence: Request | None = None
    presence_stats: Request | None = None
    history: Request | None = None
    send: Request | None = None

    def request(self) -> tuple[str, Request]:
        """Return the request's name and the request. The name is '' if the command has no known request."""
        for name in _REQUESTS:
            request = getattr(self, name)
            if request is not None:
                return name, request
        return "", Request()


_REQUESTS = Command.__struct_fields__[1:]


class UnreadableCommand(Command):
    """A command whose request contains invalid JSON or invalid Unicode. The request is left empty.

    SDKs send these when an application passes them NaN or half an emoji, which doesn't justify closing the connection.
    """


class Codec(Protocol):
    """An encoding of the protocol."""

    binary: bool

    def decode(self, message: bytes) -> list[Command]:
        """Decode the commands in one WebSocket message. Raise ``ValueError`` if it is malformed."""
        ...

    def encode(self, reply: Reply) -> bytes: ...

    def push(self, channel: str, data: bytes, offset: int, tags: dict[str, str]) -> bytes:
        """Encode a publication. This is a special case of ``encode`` for by far the most common message."""
        ...

    def presence_entry(self, info: Reply) -> bytes:
        """Encode one client's part of a ``presence`` result, so that it can be reused across requests."""
        ...

    def presence(self, entries: Iterable[bytes]) -> Raw:
        """Combine encoded entries into a ``presence`` result that can be embedded in a reply for ``encode``."""
        ...


class _JsonCodec:
    """Newline-delimited JSON."""

    binary = False
    _decoder = msgspec.json.Decoder(Command)

    def decode(self, message: bytes) -> list[Command]:
        try:
            return self._decoder.decode_lines(message)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            pass
        try:
            return [self._decode_line(line) for line in message.split(b"\n") if line.strip()]
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None

    def _decode_line(self, line: bytes) -> Command:
        try:
            return self._decoder.decode(line)
        except msgspec.ValidationError:
            raise
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            outline = _OUTLINE.fullmatch(line)
            if not outline:
                raise ValueError(str(error)) from None
        id_ = int(outline["before"] or outline["behind"] or 0)
        return msgspec.convert({"id": id_, outline["name"].decode(): {}}, UnreadableCommand)

    def encode(self, reply: Reply) -> bytes:
        return _encode(reply)

    def push(self, channel: str, data: bytes, offset: int, tags: dict[str, str]) -> bytes:
        return _encode({"push": {"channel": channel, "pub": {"data": Raw(data), "offset": offset, "tags": tags}}})

    def presence_entry(self, info: Reply) -> bytes:
        return _encode({info["client"]: info})[1:-1]

    def presence(self, entries: Iterable[bytes]) -> Raw:
        return Raw(b'{"presence":{%b}}' % b",".join(entries))


JSON: Codec = _JsonCodec()

_check_json = msgspec.json.Decoder(Raw).decode


def as_json(data: Any) -> bytes:
    """Return ``data`` as single-line JSON. If it is ``bytes``, it must already be JSON.

    Bytes are validated because a client that can't parse a message would fail on it again after every reconnect.
    """
    if isinstance(data, bytes):
        data.decode()
        _check_json(data)
    else:
        data = encode_for_client(data)
    # Newlines delimit messages. Replacing them is safe, because valid JSON only contains them as whitespace.
    return bytes(data.replace(b"\n", b" "))
