"""The numbers with which the Centrifuge protocol refuses a command, ends a subscription, or closes a connection."""

from __future__ import annotations

from enum import IntEnum

from zzol_relay.base.errors import RelayError

_MAX_REASON = 123


class CloseCode(IntEnum):
    """Why the hub closes a connection. Clients reconnect after 3000-3499, but not after 3500-3999 and 1009.

    Your own codes are 4000-4499 (reconnect) and 4500-4999 (do not reconnect).
    """

    TOO_BIG = 1009
    SHUTDOWN = 3001
    SERVER_ERROR = 3004
    EXPIRED = 3005
    SLOW = 3008
    WRITE_ERROR = 3009
    INSUFFICIENT_STATE = 3010
    FORCE_RECONNECT = 3011
    NO_PONG = 3012
    # A good client looks the same when its network delivers the messages of several seconds at once.
    FLOOD = 3013
    INVALID_TOKEN = 3500
    BAD_REQUEST = 3501
    STALE = 3502
    FORCE_DISCONNECT = 3503
    CONNECTION_LIMIT = 3504


class ErrorCode(IntEnum):
    INTERNAL = 100
    UNKNOWN_CHANNEL = 102
    PERMISSION_DENIED = 103
    METHOD_NOT_FOUND = 104
    ALREADY_SUBSCRIBED = 105
    LIMIT_EXCEEDED = 106
    BAD_REQUEST = 107
    NOT_AVAILABLE = 108
    TOKEN_EXPIRED = 109
    EXPIRED = 110
    TOO_MANY_REQUESTS = 111
    UNRECOVERABLE_POSITION = 112


class UnsubscribeCode(IntEnum):
    """Clients subscribe again after 2500 and above."""

    BY_SERVER = 2000
    SUBSCRIBE_AGAIN = 2500
    EXPIRED = 2501


class RefusedError(RelayError):
    """Raise this in a callback to refuse a client's command. The client sees ``message``.

    ``code`` is 103 (permission denied), or one of your own from 400 to 1999. After a ``temporary`` error, clients
    repeat a subscription by themselves. In ``publish`` and ``rpc``, set it only if the command has had no effect.
    """

    def __init__(self, message: str, code: int = ErrorCode.PERMISSION_DENIED, *, temporary: bool = False) -> None:
        super().__init__(message)
        self.code = int(code)
        self.temporary = temporary


class UnavailableError(RefusedError):
    """The hub cannot do one step now. ``refusals.answer_to`` decides whether the whole command may be repeated."""


def try_again(message: str) -> RefusedError:
    return UnavailableError(message, ErrorCode.INTERNAL, temporary=True)


def check_close_code(code: int, reason: str) -> None:
    """Raises ``ValueError`` unless a WebSocket can be closed with them."""
    if not 3000 <= code <= 4999:
        raise ValueError(f"{code} is not a close code: use 4000-4499 (come back) or 4500-4999 (stay away)")
    if len(reason.encode()) > _MAX_REASON:
        raise ValueError(f"the reason for closing a connection may have {_MAX_REASON} bytes at most")


def name_of(kind: type[IntEnum], code: int) -> str:
    """The name of a code in metrics."""
    return next((known.name.lower() for known in kind if known == code), "application")
