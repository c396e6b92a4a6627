"""The data that a client sends with a command, as the callbacks get it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zzol_relay.core.data import check_json, read_data
from zzol_relay.core.errors import InvalidEventError
from zzol_relay.hub.codes import ErrorCode, RefusedError
from zzol_relay.hub.protocol import Request

__all__ = ["data_of", "json_of"]


def data_of(request: Request, limit: int) -> Any:
    """The decoded data. Raises ``RefusedError`` if it has over ``limit`` bytes, or no event could carry it."""
    return _read(_text(request, limit), read_data)


def json_of(request: Request, limit: int) -> bytes:
    """Like ``data_of``, but the data stays as it was sent: ``1.10`` stays ``1.10``."""
    text = _text(request, limit)
    _read(text, check_json)
    return text


def _text(request: Request, limit: int) -> bytes:
    if len(request.data) > limit:
        raise RefusedError(f"the data has more than {limit} bytes", ErrorCode.LIMIT_EXCEEDED)
    return bytes(request.data) or b"null"


def _read(text: bytes, read: Callable[[bytes], Any]) -> Any:
    try:
        return read(text)
    except InvalidEventError as error:
        raise RefusedError(str(error), ErrorCode.BAD_REQUEST) from None
