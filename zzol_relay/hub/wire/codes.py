"""The Centrifuge protocol's codes for refusing a command, ending a subscription or closing a connection.

The tables in docs/reference/client-protocol.md are generated from the enum members' docstrings.
"""

from __future__ import annotations

from enum import IntEnum

from zzol_relay.base.errors import RelayError

_MAX_REASON = 123


class CloseCode(IntEnum):
    """Why the hub closes a connection. Clients reconnect after 3000-3499, but not after 3500-3999 and 1009.

    Your own codes are 4000-4499 (reconnect) and 4500-4999 (do not reconnect).
    """

    TOO_BIG = 1009
    """The client sent a message that was too large."""
    SHUTDOWN = 3001
    """The server is restarting."""
    SERVER_ERROR = 3004
    """An internal error occurred, or the client left the connection open for ``handshake_timeout`` after ``connect``
    returned a temporary error.
    """
    EXPIRED = 3005
    """The token has expired, or the ``expire_at`` time set by your backend has passed."""
    SLOW = 3008
    """The client isn't reading messages fast enough."""
    WRITE_ERROR = 3009
    """Writing to the connection failed."""
    INSUFFICIENT_STATE = 3010
    """A server-side subscription has to be reestablished."""
    FORCE_RECONNECT = 3011
    """An operator requested a reconnect, or one of the user's login sessions ended."""
    NO_PONG = 3012
    """The client didn't answer a ping."""
    # Allow reconnecting: a well-behaved client looks like a flood if its messages arrive all at once after a stall.
    FLOOD = 3013
    """The client sent far too many messages."""
    INVALID_TOKEN = 3500
    """The token is invalid, or the user is not logged in."""
    BAD_REQUEST = 3501
    """The client violated the protocol, or used ``send`` when the hub has no callback for it."""
    STALE = 3502
    """The client didn't send a valid ``connect`` command within ``handshake_timeout``."""
    FORCE_DISCONNECT = 3503
    """Your backend or an operator disconnected the client, or the user is blocked."""
    CONNECTION_LIMIT = 3504
    """The client's user has too many connections in one channel."""


class ErrorCode(IntEnum):
    """Why the hub refuses a command."""

    INTERNAL = 100
    """An internal error occurred. If it is marked ``temporary``, retry. Otherwise, your publication or call may or may
    not have taken effect.
    """
    UNKNOWN_CHANNEL = 102
    """The hub doesn't serve this channel."""
    PERMISSION_DENIED = 103
    """Permission denied."""
    METHOD_NOT_FOUND = 104
    """The hub does not know this command."""
    ALREADY_SUBSCRIBED = 105
    """The client is already subscribed."""
    LIMIT_EXCEEDED = 106
    """One of the hub's limits has been reached."""
    BAD_REQUEST = 107
    """The data isn't JSON that an event can carry, or a string isn't valid Unicode. The connection stays open."""
    NOT_AVAILABLE = 108
    """The feature is unsupported or disabled."""
    TOKEN_EXPIRED = 109
    """The token has expired, or its ``client`` claim names another connection. The SDK requests a new token."""
    EXPIRED = 110
    """Your backend returned an ``expire_at`` time in the past, or ``identify`` returned an expired ``Grant``. This
    error is ``temporary``.
    """
    TOO_MANY_REQUESTS = 111
    """The client has exceeded the rate limit for commands. This error is ``temporary``."""
    UNRECOVERABLE_POSITION = 112
    """The history doesn't reach back to this position, or Redis may have lost entries after it."""


class UnsubscribeCode(IntEnum):
    """Why the hub ends a subscription. Clients resubscribe after codes of 2500 and above."""

    BY_SERVER = 2000
    """Your application removed the subscription or blocked the user."""
    SUBSCRIBE_AGAIN = 2500
    """Redis may have lost entries, the stream was resharded, or the client's new token grants fewer permissions."""
    EXPIRED = 2501
    """The subscription token has expired, or the ``expire_at`` time set by your backend has passed."""


class RefusedError(RelayError):
    """Raise this in a callback to refuse a client's command.

    ::

        raise RefusedError("it is not your turn", 409)

    Args:
        message: The error message that the client sees.
        code: 103 (permission denied), or your own code from 400 to 1999.
        temporary: Whether clients automatically retry a refused subscription. For ``publish`` and ``rpc``, only set
            this if the command had no effect.
    """

    def __init__(self, message: str, code: int = ErrorCode.PERMISSION_DENIED, *, temporary: bool = False) -> None:
        super().__init__(message)
        self.code = int(code)
        self.temporary = temporary


class UnavailableError(RefusedError):
    """One step of a command failed temporarily. ``refusals.answer_to`` decides if the command is safe to retry."""


def unknown_channel() -> RefusedError:
    return RefusedError("unknown channel: write stream:key, with a stream of this hub", ErrorCode.UNKNOWN_CHANNEL)


def try_again(message: str) -> RefusedError:
    return UnavailableError(message, ErrorCode.INTERNAL, temporary=True)


def check_close_code(code: int, reason: str) -> None:
    """Raise ``ValueError`` unless ``code`` and ``reason`` are valid for closing a WebSocket."""
    if not 3000 <= code <= 4999:
        raise ValueError(f"{code} is not a close code: use 4000-4499 (come back) or 4500-4999 (stay away)")
    if len(reason.encode()) > _MAX_REASON:
        raise ValueError(f"the reason for closing a connection may have {_MAX_REASON} bytes at most")


def shortened_reason(reason: str) -> str:
    """Return as much of ``reason`` as fits into a WebSocket close frame."""
    return reason.encode(errors="replace")[:_MAX_REASON].decode(errors="ignore")


def name_of(kind: type[IntEnum], code: int) -> str:
    """Return the metric label for a code."""
    return next((known.name.lower() for known in kind if known == code), "application")
