"""Mark the errors about values that no JSON decodes to, such as NaN or a datetime without a time zone.

No client can have sent such a value, so the hub must not blame the client for it. The mark is an attribute rather than
a subclass, because logs and dead letters show the exception's class name.
"""

from __future__ import annotations

from zzol_relay.base.errors import InvalidEventError

_MARK = "_is_unencodable"
_DATABASE_ERRORS = frozenset({"DBAPIError", "DatabaseError", "InterfaceError"})
"""The base classes of failed statements in SQLAlchemy, Django and the drivers."""


def unencodable(reason: str) -> InvalidEventError:
    """Return the error to raise for such a value in an event's data."""
    error = InvalidEventError("data", reason)
    setattr(error, _MARK, True)
    return error


def is_unencodable(error: InvalidEventError) -> bool:
    """Return whether ``unencodable`` created the error."""
    return hasattr(error, _MARK)


def is_database_error(error: BaseException) -> bool:
    """Return whether reading a row's attribute ran a statement that failed.

    Pass such an error on. It may be a deadlock, and the caller must know that its transaction has ended.
    """
    return any(cls.__name__ in _DATABASE_ERRORS for cls in type(error).__mro__)
