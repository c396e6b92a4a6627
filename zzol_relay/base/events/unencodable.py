"""Mark the errors about values that no JSON decodes to, such as NaN or a datetime without a time zone.

No client can have sent such a value, so the hub must not blame the client for it. The mark is an attribute rather than
a subclass, because logs and dead letters show the exception's class name.
"""

from __future__ import annotations

from zzol_relay.base.errors import InvalidEventError

_MARK = "_is_unencodable"


def unencodable(reason: str) -> InvalidEventError:
    """Return the error to raise for such a value in an event's data."""
    error = InvalidEventError("data", reason)
    setattr(error, _MARK, True)
    return error


def is_unencodable(error: InvalidEventError) -> bool:
    """Return whether ``unencodable`` created the error."""
    return hasattr(error, _MARK)
