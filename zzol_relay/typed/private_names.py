"""Compares the name in a hub's rule ``per_user`` with the declared types of its stream."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.typed.data_type import DataType
from zzol_relay.typed.model_rules import Field


def check_private_field(stream: str, types: Mapping[str, DataType], private: str) -> str | None:
    """Raises ``ConfigurationError`` if the rule would not hide the field. Returns a doubt to warn of, if it has one."""
    for name, data_type in types.items():
        _check_private_name(data_type.fields, private, f"the type {name!r} of {stream!r}")
    return None


def _check_private_name(fields: Sequence[Field], private: str, where: str) -> None:
    """The rule ``per_user`` looks at the JSON. With any other name of the field, every client would get all of it."""
    written = [field for field in fields if not field.excluded]
    if any(field.alias == private for field in written):
        return
    for field in written:
        if private == field.name or private in field.names_read:
            raise ConfigurationError(
                f"{where}: {field.owner}.{field.name} is written as {field.alias!r}, so per_user={private!r} would not"
                f" hide it; set per_user={field.alias!r}"
            )
