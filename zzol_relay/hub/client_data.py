"""The data that a client sends with a command, as the callbacks get it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from zzol_relay.core.data import JsonText, read_data
from zzol_relay.core.errors import InvalidEventError
from zzol_relay.hub.codes import ErrorCode, RefusedError
from zzol_relay.hub.protocol import Request

__all__ = ["Verbatim", "data_of"]


@dataclasses.dataclass(frozen=True, slots=True)
class Verbatim:
    """Marks a callback that only passes data on. It gets a ``JsonText``, so ``1.10`` stays ``1.10``."""

    callback: Callable[..., object]

    def __call__(self, *arguments: Any) -> object:
        return self.callback(*arguments)


def data_of(request: Request, limit: int, callback: object = None) -> Any:
    """The data for ``callback``. Raises ``RefusedError`` if it has over ``limit`` bytes, or no event could carry it."""
    if len(request.data) > limit:
        raise RefusedError(f"the data has more than {limit} bytes", ErrorCode.LIMIT_EXCEEDED)
    text = bytes(request.data) or b"null"
    try:
        return JsonText(text) if type(callback) is Verbatim else read_data(text)
    except InvalidEventError as error:
        raise RefusedError(str(error), ErrorCode.BAD_REQUEST) from None
