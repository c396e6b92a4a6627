"""Apply the ``per_user`` rule: one field maps user IDs to private data, and each client receives only its own part.

A user's part is called a *share*. A *spectator* is a client without a share.

Only this module decides what a user sees. With ``per_user = "hands"``:

    the event     {"hands": {"ann": [7, 9], "bob": [2]}, "turn": 3}
    ann           {"turn":3,"hands":{"ann":[7, 9]}}
    a spectator   {"turn":3,"hands":{}}

The filter fails closed in six ways:

- Data is split as soon as it enters the hub, and ``Publication.data`` holds the spectator's view. Code that forgets to
  specify a user therefore sends too little, never too much.
- The top-level object is rebuilt from its decoded keys, so an escaped or duplicate key can't slip through. Values
  aren't decoded, so numbers keep their precision.
- An object under the same key below the top level is emptied for everyone.
- If the data lacks the field, a top-level key that looks like a misspelling of it is left out.
- Data that isn't JSON raises ``ValueError``, because there is no way to locate its private parts.
- A string containing a JSON object with the field, such as the result of ``model_dump_json()``, becomes ``null``.
"""

from __future__ import annotations

import functools
import itertools
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec import Raw

from zzol_relay.base.config.parsing.field_names import Likeness, likeness
from zzol_relay.base.events.data import EncodedData
from zzol_relay.base.events.pydantic_models import names_set_in
from zzol_relay.base.log import Once, get_logger
from zzol_relay.hub.private_data.nested_fields import emptied
from zzol_relay.hub.wire.codes import ErrorCode, RefusedError
from zzol_relay.hub.wire.protocol import as_json

_log = get_logger("zzol_relay.hub")

_STRING_ADVICE = "Pass the model or the dict itself, and not its JSON as a string."
_NESTED_ADVICE = "Move the field to the top level of the data. If everyone may see it, give it another name."
NAME_ADVICE = "Set per_user to the exact name of one field at the top level of the data."

_MAX_NAME_CHARS = 100
_MAX_COMPARED_KEYS = 100
"""Bounds the time spent looking for a misspelling, since clients may choose an event's keys."""

Shares = dict[str, bytes]
"""Maps each user ID to that user's share, encoded as a JSON key-value pair: ``{"ann": b'"ann":[7, 9]'}``."""

OtherKeys = Mapping[tuple[str, str], Sequence[str]]
"""The other keys that a declared model accepts for the private field, by stream and event type."""

_END = b"}}"
"""The private field always comes last in a view, so a share can be inserted just before these closing braces."""

_once = Once()
_decode_object = msgspec.json.Decoder(dict[str, Raw]).decode
_encode = msgspec.json.Encoder().encode
_cached_likeness = functools.lru_cache(maxsize=1024)(likeness)


class Split(NamedTuple):
    """``public`` is the data without the private field. ``shares`` is None unless that field holds an object."""

    public: bytes
    shares: Shares | None


def _top_level(data: bytes) -> dict[str, Raw]:
    """Return the fields of a JSON object, or none for other JSON. Raise ``ValueError`` if the data isn't JSON."""
    try:
        line = as_json(data)
        return _decode_object(line) if _is_object(line) else {}
    except RecursionError:
        raise ValueError("the data is nested too deeply") from None


def split(data: bytes, field: str) -> Split:
    """Separate the private field, if present, from the public data. Raise ``ValueError`` if the data isn't JSON."""
    values = _top_level(data)
    if field not in values:
        return Split(data, None)
    private = values.pop(field)
    return Split(_encode(values), _shares_in(private))


def split_event(data: bytes, field: str, other_keys: Sequence[str]) -> tuple[str, Split]:
    """Like ``split``, but also empty the field's ``other_keys``. Return the first key that held shares, too."""
    public, shares = split(data, field)
    key = field
    for other in other_keys:
        public, its_shares = split(public, other)
        if its_shares is not None:
            public = _with_empty_field(public, other)
        if shares is None and its_shares is not None:
            key = other
            shares = its_shares
    return key, Split(public, shares)


def has_field(data: bytes, field: str) -> bool:
    return split(data, field).public is not data


def for_spectators(
    data: bytes, field: str, taken_out: Shares | None = None, key: str | None = None
) -> tuple[bytes, Shares | None]:
    """Return the spectator's view and the users' shares. Raise ``ValueError`` if the data isn't JSON.

    If ``data`` came from the ``render`` callback, pass the shares that were removed before rendering as ``taken_out``.
    They replace any shares in ``data``. ``key`` is the top-level key that holds the shares, if that isn't ``field``.
    """
    key = key or field
    public, shares = split(data, key)
    if taken_out is not None:
        shares = taken_out
    public = _without_unfiltered(public, field)
    if not _is_object(public):
        return public, None
    if shares is None:
        return _without_misspelled(public, field), None
    return _with_empty_field(public, key), shares


def for_user(spectators_view: bytes, shares: Shares | None, user: str) -> bytes:
    """Insert the user's share into a view returned by ``for_spectators``."""
    if not shares or user not in shares:
        return spectators_view
    return spectators_view.removesuffix(_END) + shares[user] + _END


def view(data: bytes, field: str | None, user: str, other_fields: Sequence[str] = ()) -> bytes:
    """Return the data that ``user`` may see. ``field`` is None if the stream has no ``per_user`` rule."""
    if field is None:
        return data
    return for_user(*for_spectators(withheld(data, other_fields), field), user)


def view_of_reply(data: bytes, fields: Iterable[str], user: str) -> bytes:
    """Filter an ``rpc`` reply for each field that names one of its top-level objects. This never raises.

    A reply belongs to no stream, and may be unrelated to private data. So nothing else is withheld.
    """
    try:
        values = _top_level(data) if _is_object(data) else {}
    except ValueError:
        return data
    try:
        for field in fields:
            if field in values and _is_object(bytes(values[field])):
                data = view(data, field, user)
    except ValueError:
        return b"null"
    return data


def withheld(data: bytes, fields: Sequence[str]) -> bytes:
    """Return the data without anyone's share of these fields."""
    for field in fields:
        # Don't look for misspellings here, because the field in use may be the corrected name of this one.
        public, shares = split(data, field)
        data = _without_unfiltered(public, field)
        if shares is not None:
            data = _with_empty_field(data, field)
    return data


def _similar_keys(values: Mapping[str, Raw], field: str) -> dict[str, Likeness]:
    """Return the keys that resemble the field's name and could hold private data, each with its likeness."""
    containers = (key for key, value in values.items() if len(value) > 2 and memoryview(value)[0] in b"{[")
    found = {}
    for key in itertools.islice(containers, _MAX_COMPARED_KEYS):
        similarity = _cached_likeness(field, key[:_MAX_NAME_CHARS])
        # A list can't be keyed by user ID, so it is only suspicious if it has the configured name.
        if similarity is Likeness.SAME_WORD or (similarity and _is_object(bytes(values[key]))):
            found[key] = similarity
    return found


def _is_misspelling(key: str, value: Raw, field: str, similarity: Likeness) -> bool:
    """Return whether a key from ``_similar_keys`` is so likely to mean the field that clients must not receive it."""
    if similarity is Likeness.SINGULAR_OR_PLURAL and len(key) < len(field):
        # The singular is a natural name for public data, such as the played "card" beside the private "cards".
        return _looks_like_shares(value)
    return similarity >= Likeness.TYPO


def _is_double_encoded(data: bytes, field: str) -> bool:
    """Return whether the data is an object containing ``field`` that has been JSON-encoded more than once."""
    if not data.lstrip().startswith(b'"'):
        return False
    value: object = data.decode(errors="replace")
    try:
        while isinstance(value, str):
            # Only the keys matter, so accept NaN and huge numbers.
            value = json.loads(value.lstrip("\ufeff"), parse_int=len, parse_float=len, strict=False)
    except ValueError:
        return False
    except RecursionError:
        # The data is nested too deeply to inspect, so fail closed.
        return True
    return isinstance(value, dict) and field in value


def check_input(data: Raw, field: str) -> None:
    """Raise ``RefusedError`` if a client's data contains the field, so that clients can't forge private data."""
    try:
        values = _decode_object(data)
    except RecursionError:
        raise RefusedError("the data is nested too deeply", ErrorCode.BAD_REQUEST) from None
    except ValueError:
        # Either the data isn't an object, or it is invalid JSON, which ``client_data`` rejects with a better message.
        return
    if field in values:
        raise _set_by_client(field)


def read_input(read: Callable[[bytes], Any], field: str, text: bytes) -> Any:
    """Parse a client's data into its model. Raise ``RefusedError`` if it sets the field, even through an alias."""
    result = read(text)
    model = result.made_of if type(result) is EncodedData else result
    if model is not None and field in names_set_in(model):
        raise _set_by_client(field)
    return result


def _with_empty_field(public: bytes, key: str) -> bytes:
    values = _decode_object(as_json(public))
    values[key] = Raw(b"{}")
    return _encode(values)


def _without_unfiltered(public: bytes, field: str) -> bytes:
    """Withhold the private data that is left in ``public`` because it isn't at the top level."""
    if _is_double_encoded(public, field):
        if _once.is_first(("string", field)):
            _log.warning(
                "per_user cannot filter JSON inside a string, so clients get null",
                extra={"field": field, "fix": _STRING_ADVICE},
            )
        return b"null"
    filtered = emptied(public, field)
    if filtered is not public and _once.is_first(("nested", field)):
        _log.warning(
            "per_user found its field below the top level, so clients get it empty",
            extra={"field": field, "fix": _NESTED_ADVICE},
        )
    return filtered


def _without_misspelled(public: bytes, field: str) -> bytes:
    values = _top_level(public)
    similar = _similar_keys(values, field)
    misspelled = {key for key, similarity in similar.items() if _is_misspelling(key, values[key], field, similarity)}
    if len(similar) > len(misspelled) and _once.is_first(("similar", field)):
        # Don't quote the key, which may be a user ID.
        _log.warning(
            "the data has a key that resembles the per_user field but isn't hidden, so every client gets it",
            extra={"field": field, "fix": NAME_ADVICE},
        )
    if not misspelled:
        return public
    if _once.is_first(("misspelled", field)):
        _log.warning(
            "the data has a misspelling of the per_user field, so clients do not get that key",
            extra={"field": field, "fix": NAME_ADVICE},
        )
    return _encode({key: value for key, value in values.items() if key not in misspelled})


def _looks_like_shares(value: Raw) -> bool:
    """Return whether all of an object's values are lists or objects, as in ``{"ann": [7, 9], "bob": [2]}``."""
    try:
        return all(memoryview(each)[0] in b"{[" for each in _decode_object(value).values())
    except ValueError:
        # A key isn't valid Unicode, so fail closed.
        return True


def _set_by_client(field: str) -> RefusedError:
    return RefusedError(f"the data must not have the field {field!r}: only the server sets it", ErrorCode.BAD_REQUEST)


def _is_object(data: bytes) -> bool:
    return data.lstrip().startswith(b"{")


def _shares_in(private: Raw) -> Shares | None:
    try:
        entries = _decode_object(private)
    except ValueError:
        return None
    # Drop the empty key, which would otherwise match every anonymous client.
    return {user: b"%b:%b" % (_encode(user), entry) for user, entry in entries.items() if user}
