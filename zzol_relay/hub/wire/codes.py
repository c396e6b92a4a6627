"""The numbers with which the Centrifuge protocol refuses a command, ends a subscription, or closes a connection.

The tables of docs/reference/client-protocol.md are made from their docstrings.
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
    """A message of the client was too large."""
    SHUTDOWN = 3001
    """The server restarts."""
    SERVER_ERROR = 3004
    """The server has failed. Or ``connect`` got a temporary error, and the client has then left the connection open for
    ``handshake_timeout``."""
    EXPIRED = 3005
    """The token has expired, or the ``expire_at`` of your backend has come."""
    SLOW = 3008
    """The client does not read fast enough."""
    WRITE_ERROR = 3009
    """A write has failed."""
    INSUFFICIENT_STATE = 3010
    """A server-side subscription must begin again."""
    FORCE_RECONNECT = 3011
    """An operator has asked for it, or a login of the user has ended."""
    NO_PONG = 3012
    """The client has not answered a ping."""
    # A good client looks the same when its network delivers the messages of several seconds at once.
    FLOOD = 3013
    """The client has sent far too many messages."""
    INVALID_TOKEN = 3500
    """The token is invalid, or the user is not logged in."""
    BAD_REQUEST = 3501
    """A message breaks the protocol, or is a ``send`` for which the hub has no callback."""
    STALE = 3502
    """The client has not sent a valid ``connect`` within ``handshake_timeout``."""
    FORCE_DISCONNECT = 3503
    """Your backend or an operator has disconnected the client, or its user is blocked."""
    CONNECTION_LIMIT = 3504
    """The client's user has too many connections in one channel."""


class ErrorCode(IntEnum):
    """Why the hub refuses a command."""

    INTERNAL = 100
    """An internal error. If it is ``temporary``, retry. Otherwise it is unknown whether your publication or call had
    its effect."""
    UNKNOWN_CHANNEL = 102
    """Unknown channel: the hub does not serve it."""
    PERMISSION_DENIED = 103
    """Permission denied."""
    METHOD_NOT_FOUND = 104
    """The hub does not know this command."""
    ALREADY_SUBSCRIBED = 105
    """The client is subscribed already."""
    LIMIT_EXCEEDED = 106
    """A limit of the hub is reached."""
    BAD_REQUEST = 107
    """The data is not JSON that an event can carry, or a text is not valid Unicode. The connection stays open."""
    NOT_AVAILABLE = 108
    """The feature is not supported, or not turned on."""
    TOKEN_EXPIRED = 109
    """The token has expired, or its claim ``client`` names another connection. The library asks for a new token."""
    EXPIRED = 110
    """Your backend has responded with an ``expire_at`` that has passed, or ``identify`` has returned a ``Grant`` that
    has expired. This error is ``temporary``."""
    TOO_MANY_REQUESTS = 111
    """The client has exceeded the rate limit for commands. This error is ``temporary``."""
    UNRECOVERABLE_POSITION = 112
    """The history does not reach back to this position, or Redis may have lost entries since."""


class UnsubscribeCode(IntEnum):
    """Clients subscribe again after 2500 and above."""

    BY_SERVER = 2000
    """Your application has removed the subscription, or has blocked its user."""
    SUBSCRIBE_AGAIN = 2500
    """Redis may have lost entries, the number of shards has changed, or the client's new token allows less than the old
    one."""
    EXPIRED = 2501
    """The subscription's token has expired, or the ``expire_at`` of your backend has come."""


class RefusedError(RelayError):
    """Raise this in a callback to refuse a client's command.

    ::

        raise RefusedError("it is not your turn", 409)

    Args:
        message: The text that the client sees.
        code: 103 (permission denied), or one of your own from 400 to 1999.
        temporary: Whether clients repeat a subscription by themselves. In ``publish`` and ``rpc``, set it only if the
            command has had no effect.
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
