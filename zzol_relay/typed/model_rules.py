"""Reject models that would let an event pass validation even though its readers receive different data."""

from __future__ import annotations

from collections.abc import Sequence

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.pydantic_models import is_model_class
from zzol_relay.typed.core_schema import is_required
from zzol_relay.typed.shapes import Record


def check_validates(records: Sequence[Record], where: str) -> None:
    for model in (each.cls for each in records):
        if is_model_class(model) and model.model_config.get("table"):
            raise ConfigurationError(
                f"{where}: {model.__name__} is a table of SQLModel, which checks no data;"
                " use a model without table=True"
            )


def check_fields(records: Sequence[Record], where: str) -> None:
    """Raise ``ConfigurationError`` for a field that consumers couldn't read, or that only looks private."""
    for record in records:
        for name, field in record.fields.items():
            subject = f"{where}: {record.cls.__name__}.{name}"
            if name not in record.sent:
                if is_required(field):
                    raise ConfigurationError(
                        f"{subject} is excluded, so consumers couldn't read the event; give it a default"
                    )
            elif any(each.get("now_op") == "future" for each in record.nodes_of(name)):
                raise ConfigurationError(
                    f"{subject} must be in the future, so consumers couldn't read the event after that time;"
                    " use AwareDatetime or date, and check the value before you record it"
                )
            elif any(each["type"] == "generator" for each in record.nodes_of(name)):
                raise ConfigurationError(f"{subject} is an Iterable, which is empty once it has been read; use list")
            elif name.startswith("_") and record.node["type"] == "dataclass":
                raise ConfigurationError(
                    f"{subject} looks private, but Pydantic would send it; annotate it with Field(exclude=True) and"
                    " give it a default, or rename it"
                )


def check_aliases(records: Sequence[Record], where: str) -> None:
    """Raise ``ConfigurationError`` unless each field is written and read under the same JSON key.

    By default, ``top: int = Field(0, alias="topScore")`` is written as ``top`` but read as ``topScore``. The event
    would pass validation, yet every consumer would get 0.
    """
    for record in records:
        computed = {name: field.get("alias") or name for name, field in record.computed.items()}
        for name, alias in (record.sent | computed).items():
            subject = f"{where}: {record.cls.__name__}.{name}"
            if alias != name and not record.node.get("config", {}).get("serialize_by_alias"):
                raise ConfigurationError(
                    f"{subject} has the alias {alias!r}, but is written as {name!r};"
                    " set serialize_by_alias=True in its config"
                )
            if name in record.keys and alias not in record.keys[name]:
                raise ConfigurationError(
                    f"{subject} is written as {alias!r}, but is not read by that name; give it one alias for both"
                )
