"""Check the field name in a hub's ``per_user`` rule against the stream's declared types.

``per_user`` names a field that maps user IDs to private values. The hub (the WebSocket gateway) sends each user only
their own value, so a wrong name would send all values to everyone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from zzol_relay.base.config.parsing.field_names import Likeness, likeness
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.typed.data_type import DataType
from zzol_relay.typed.shapes import Record
from zzol_relay.typed.written_keys import WrittenKey, written_keys


class MissedFieldError(ConfigurationError):
    """A declared type writes private data where ``per_user`` won't hide it, unless a ``render`` callback moves it."""


def check_private_field(stream: str, types: Mapping[str, DataType], private: str) -> str | None:
    """Raise ``ConfigurationError`` if the private field would definitely leak, or return a warning if it might."""
    for name, data_type in types.items():
        _check_private_name(data_type.shapes.records, private, f"the type {name!r} of {stream!r}")
    keys = {name: written_keys(each.shapes, private) for name, each in types.items()}
    is_at_top = any(key.path == (private,) for of_type in keys.values() for key in of_type)
    # A custom serializer may write the field even though no model declares it.
    may_be_at_top = any(key.is_at_top and not key.is_certain for of_type in keys.values() for key in of_type)
    warnings = []
    for name, of_type in keys.items():
        for key in _suspects(of_type, private):
            missed = f"the type {name!r} of {stream!r} {_missed(key, private)}"
            is_typo = likeness(private, key.name) >= Likeness.TYPO and not is_at_top and not may_be_at_top
            if key.is_dict and key.is_certain and (key.name == private or is_typo):
                raise MissedFieldError(f"{missed}; {_fix(key, private)}")
            warnings.append(missed)
    if warnings:
        return warnings[0]
    if is_at_top:
        return None
    return (
        f"no declared type of {stream!r} has the top-level field that per_user={private!r} names. That is correct only"
        " if other data, such as snapshots, has the field"
    )


def warning_may_clear(types: Mapping[str, DataType], private: str) -> bool:
    """Return whether no type declares the field at its top level. If so, the warning clears once data contains it."""
    keys = [written_keys(each.shapes, private) for each in types.values()]
    return not any(key.path == (private,) for of_type in keys for key in of_type)


def other_keys(data_type: DataType, private: str) -> list[str]:
    """Return the other top-level keys that the type accepts for the private field, such as its Python name.

    Releases before 2.0 kept the keys of rows and dicts, so a stored event may have the field under one of these. A key
    that the type writes for another field is public.
    """
    records = [each for each in data_type.shapes.root.of_input.records if not each.is_root]
    sent = [(alias, record.keys[name]) for record in records for name, alias in record.sent.items()]
    written = {alias for alias, _ in sent}
    return sorted({key for alias, keys in sent if alias == private for key in keys} - written)


def _suspects(keys: Sequence[WrittenKey], private: str) -> list[WrittenKey]:
    """Return the keys that may hold per-user data but aren't covered by the rule, most likely first."""
    has_field = any(key.path == (private,) for key in keys)
    missed = [key for key in keys if (key.is_dict or key.is_any) and key.path != (private,)]
    nested = [key for key in missed if key.name == private]
    if has_field:
        return nested
    near = [key for key in missed if key.name != private and likeness(private, key.name)]
    return nested + sorted(near, key=lambda key: -likeness(private, key.name))


def _missed(key: WrittenKey, private: str) -> str:
    if key.name == private:
        return f"writes {'.'.join(key.path)!r} below the top level, where per_user={private!r} empties it for everyone"
    location = "" if key.is_at_top else " below the top level"
    return f"writes {'.'.join(key.path)!r}{location}, and per_user={private!r} does not hide that from any client"


def _fix(key: WrittenKey, private: str) -> str:
    move = "move the field to the top level, or leave it out. If all may see it, give it another name"
    if key.name == private:
        return move
    rename = f"set per_user={key.name!r}"
    return rename if key.is_at_top else f"{rename}, and {move}"


def _check_private_name(records: Sequence[Record], private: str, where: str) -> None:
    """Require that ``per_user`` names the JSON key. With any other name, every client would get the whole field."""
    if any(private in record.sent.values() for record in records):
        return
    for record in records:
        for name, alias in record.sent.items():
            if private == name or private in record.keys[name]:
                raise ConfigurationError(
                    f"{where}: {record.cls.__name__}.{name} is written as {alias!r}, so per_user={private!r} would not"
                    f" hide it; set per_user={alias!r}"
                )
