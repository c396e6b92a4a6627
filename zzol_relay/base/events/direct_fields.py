"""Entry fields that only direct events have: the sender, custom tags and the binary data marker.

Other programs can write anything to a stream, so the decoders tolerate malformed fields and never raise.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from zzol_relay.base.errors import InvalidEventError
from zzol_relay.base.events.client_info import ClientInfo
from zzol_relay.base.events.client_json import encode_for_client
from zzol_relay.base.events.data import check_json

Fields = tuple[str | bytes, ...]
"""A flat tuple of alternating field names and values."""
_Get = Callable[[str], bytes | None]
"""Looks up an entry's field by name."""

BINARY: Fields = ("dataencoding", "base64")

_MAX_TAGS_BYTES = 4096
"""Maximum combined size of an event's tags, encoded as JSON."""
_RESERVED_TAGS = ("type", "id", "sequence", "latest")


class _Binary(msgspec.Struct):
    b64data: bytes


def stored_form(data: bytes) -> tuple[bytes, Fields]:
    """Return the JSON payload and the extra entry fields with which to store arbitrary bytes.

    Valid JSON is stored unchanged. Anything else is Base64-encoded, wrapped in a JSON object and marked with
    ``BINARY``. Every entry's ``data`` field is therefore JSON, so readers without binary support neither fail nor lose
    data.
    """
    try:
        check_json(data)
    except InvalidEventError:
        return b'{"b64data":"%b"}' % base64.b64encode(data), BINARY
    return data, ()


def bytes_of(data: bytes, get: _Get) -> bytes:
    """Undo ``stored_form``."""
    found = _decoded(data, _Binary) if get("dataencoding") == b"base64" else None
    return data if found is None else found.b64data


def sender_fields(sender: ClientInfo) -> Fields:
    """Encode the sender as entry fields. Raise ``InvalidEventError`` if it is invalid."""
    if not (isinstance(sender, ClientInfo) and isinstance(sender.client, str) and isinstance(sender.user, str)):
        raise InvalidEventError("sender", f"a {type(sender).__name__} is not a sender; pass member.sender")
    try:
        fields: Fields = ("senderclient", sender.client.encode())
        if sender.user:
            fields += ("senderuser", sender.user.encode())
        if sender.conn_info is not None:
            fields += ("senderconninfo", encode_for_client(sender.conn_info))
        if sender.chan_info is not None:
            fields += ("senderchaninfo", encode_for_client(sender.chan_info))
    except (TypeError, ValueError, RecursionError, msgspec.EncodeError) as error:
        raise InvalidEventError("sender", f"not JSON: {error}") from None
    return fields


def sender_of(get: _Get) -> ClientInfo | None:
    if (client := get("senderclient")) is None:
        return None
    user = (get("senderuser") or b"").decode(errors="replace")
    infos = _decoded(get("senderconninfo"), Any), _decoded(get("senderchaninfo"), Any)
    return ClientInfo(client.decode(errors="replace"), user, *infos)


def tag_fields(tags: Mapping[str, str]) -> Fields:
    """Encode the tags as entry fields. Raise ``InvalidEventError`` if they are invalid or too large."""
    if not isinstance(tags, Mapping) or not all(isinstance(each, str) for pair in tags.items() for each in pair):
        raise InvalidEventError("tags", "names and values must be strings")
    if own := next((name for name in _RESERVED_TAGS if name in tags), None):
        raise InvalidEventError("tags", f"the tag {own!r} is a field of the event; use another name")
    try:
        text = msgspec.json.encode(dict(tags))
    except UnicodeError:
        raise InvalidEventError(
            "tags", "a name or a value contains a lone surrogate, which UTF-8 can't encode"
        ) from None
    if len(text) > _MAX_TAGS_BYTES:
        raise InvalidEventError("tags", f"{len(text)} bytes of JSON are over the limit of {_MAX_TAGS_BYTES}")
    return ("publicationtags", text) if tags else ()


def tags_of(get: _Get) -> dict[str, str] | None:
    tags: dict[str, str] | None = _decoded(get("publicationtags"), dict[str, str])
    return {name: value for name, value in tags.items() if name not in _RESERVED_TAGS} if tags else None


def _decoded(text: bytes | None, kind: Any) -> Any:
    try:
        return None if text is None else msgspec.json.decode(text, type=kind)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None
