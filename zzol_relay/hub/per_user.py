"""The rule ``per_user``: one field of the data is an object by user, and each client gets only its own entry.

A user's entry is called a *share*. A *spectator* is a client that has none.

This module alone decides what a user sees. With ``per_user = "hands"``:

    the event     {"hands": {"ann": [7, 9], "bob": [2]}, "turn": 3}
    ann           {"turn":3,"hands":{"ann":[7, 9]}}
    a spectator   {"turn":3,"hands":{}}

It fails closed, in four ways:

- The data is split as soon as it enters the hub, and the ``data`` of a ``Publication`` is the spectator's view. So code
  that forgets to name a user sends too little, and never too much.
- The top level is written anew from its decoded keys. So a key with escapes, or one that comes twice, cannot slip
  through. The values are not decoded, and keep all their digits.
- Data that is not JSON raises ``ValueError``, because nobody can tell where its secrets are.
- A string that holds an object with the field, as from ``model_dump_json()``, becomes ``null``.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from msgspec import Raw

from zzol_relay.base.events.pydantic_models import names_set_in
from zzol_relay.base.log import get_logger
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError
from zzol_relay.hub.wire.protocol import as_json

_log = get_logger("zzol_relay.hub")

STRING_ADVICE = "Pass the model or the dict itself, and not its JSON as a string."

Shares = dict[str, bytes]
"""The private entry (*share*) of each user as JSON, with its key: ``{"ann": b'"ann":[7, 9]'}``."""

_END = b"}}"
"""The field comes last in a view, so a share goes right before these bytes."""

_decode_object = msgspec.json.Decoder(dict[str, Raw]).decode
_encode = msgspec.json.Encoder().encode


class Split(NamedTuple):
    """``public`` is the data without the field. ``shares`` is None if the field is missing, or is no object."""

    public: bytes
    shares: Shares | None


def split(data: bytes, field: str) -> Split:
    """Take the field out of JSON. Data without it stays as it is. Raises ``ValueError`` if it is not JSON."""
    try:
        line = as_json(data)
        if not _is_object(line):
            return Split(data, None)
        values = _decode_object(line)
    except RecursionError:
        raise ValueError("the data is nested too deeply") from None
    if field not in values:
        return Split(data, None)
    private = values.pop(field)
    return Split(_encode(values), _shares_in(private))


def for_spectators(data: bytes, field: str, taken_out: Shares | None = None) -> tuple[bytes, Shares | None]:
    """The view of a client without an entry, and the shares to add to it. Raises ``ValueError`` if it is not JSON.

    ``taken_out`` are the shares that were split off before ``render`` made this data. They replace any in it.
    """
    public, shares = split(data, field)
    if taken_out is not None:
        shares = taken_out
    if not _is_object(public):
        return _unless_inside_string(public, field), None
    if shares is None:
        return public, None
    values = _decode_object(as_json(public))
    values[field] = Raw(b"{}")
    return _encode(values), shares


def for_user(spectators_view: bytes, shares: Shares | None, user: str) -> bytes:
    """Add the user's share to what ``for_spectators`` has returned."""
    if not shares or user not in shares:
        return spectators_view
    return spectators_view.removesuffix(_END) + shares[user] + _END


def view(data: bytes, field: str | None, user: str) -> bytes:
    """The data as one user may see it. Without a ``field``, the stream does not have the rule."""
    if field is None:
        return data
    return for_user(*for_spectators(data, field), user)


def view_of_text(text: bytes, field: str | None, user: str) -> bytes:
    """Like ``view``, for a protocol that carries any text. What begins like an object must be JSON."""
    if field is None:
        return text
    return view(text, field, user) if _is_object(text) else _unless_inside_string(text, field)


def is_inside_string(data: bytes, field: str) -> bool:
    """Whether the data is a string with the JSON of an object that has the field. It may be encoded several times."""
    if not data.lstrip().startswith(b'"'):
        return False
    value: object = data.decode(errors="replace")
    try:
        while isinstance(value, str):
            value = decode_leniently(value)
    except ValueError:
        return False
    except RecursionError:
        # It cannot be inspected, so fail closed.
        return True
    return isinstance(value, dict) and field in value


def decode_leniently(text: str) -> object:
    """Decode JSON only to inspect its keys. It accepts NaN and numbers of any size, and drops their values."""
    return json.loads(text.lstrip("\ufeff"), parse_int=len, parse_float=len, strict=False)


def check_input(data: Raw, field: str) -> None:
    """Raise ``RefusedError`` if a client's data has the field. It could otherwise forge another user's private data."""
    try:
        values = _decode_object(data)
    except RecursionError:
        raise RefusedError("the data is nested too deeply", ErrorCode.BAD_REQUEST) from None
    except ValueError:
        # It has no fields, or it is not JSON, which ``client_data`` refuses with a better message.
        return
    if field in values:
        raise _set_by_client(field)


def read_input(read: Callable[[bytes], Any], field: str, text: bytes) -> Any:
    """Parse a client's data into its model. Raises ``RefusedError`` if it sets the field, even through an alias."""
    model = read(text)
    if model is not None and field in names_set_in(model):
        raise _set_by_client(field)
    return model


def _unless_inside_string(data: bytes, field: str) -> bytes:
    if not is_inside_string(data, field):
        return data
    _warn_of_withheld(field)
    return b"null"


@functools.cache
def _warn_of_withheld(field: str) -> None:
    """Warn once for each field, because each client that joins may request such a snapshot."""
    _log.warning(
        "per_user cannot filter JSON inside a string, so clients get null", extra={"field": field, "fix": STRING_ADVICE}
    )


def _set_by_client(field: str) -> RefusedError:
    return RefusedError(f"the data must not have the field {field!r}: only the server sets it", ErrorCode.BAD_REQUEST)


def _is_object(data: bytes) -> bool:
    return data.lstrip().startswith(b"{")


def _shares_in(private: Raw) -> Shares | None:
    try:
        entries = _decode_object(private)
    except ValueError:
        return None
    # Anonymous clients have the empty name, which must match nobody.
    return {user: b"%b:%b" % (_encode(user), entry) for user, entry in entries.items() if user}
