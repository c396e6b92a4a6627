"""The warnings that ``TypeWriter`` logs when a row or subclass can't be sent the way its declared model describes."""

from collections.abc import Callable, Mapping

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.typed")

LogFields = Mapping[str, object]
Warn = Callable[[LogFields], None]


def left_out(fields: LogFields) -> None:
    _log.warning(
        "the relationships of a row were left out of an event, so handlers get their defaults. Fix the problem given"
        " in reason, or remove the field from the declared model",
        extra=fields,
    )


def not_loaded(fields: LogFields) -> None:
    _log.warning(
        "a declared relationship is not loaded, so it was left out of an event. The relay runs no query: load it"
        " first, for example with selectinload()",
        extra=fields,
    )


def column_not_loaded(fields: LogFields) -> None:
    _log.warning(
        "a declared column is not loaded, so it was left out of an event, and handlers get the field's default. The"
        " relay runs no query: call session.flush() and session.refresh() first",
        extra=fields,
    )


def without_class(fields: LogFields) -> None:
    _log.warning(
        "a relationship was left out of an event, because its field would take every column. Give the field a model,"
        " which names the columns",
        extra=fields,
    )


def unread(fields: LogFields) -> None:
    _log.warning(
        "a row may be sent unmasked, because an excluded field is not a loaded column, so validators and serializers"
        " get its default. Pass Model.model_validate(row, from_attributes=True) as the data",
        extra=fields,
    )


def unmasked(fields: LogFields) -> None:
    _log.warning(
        "a field is sent unmasked, with the row's original value, because handlers validate the event again and the"
        " field's validator changes or rejects its own output. Make the validator idempotent, or mask the field with a"
        " field_serializer",
        extra=fields,
    )


def validated_twice(fields: LogFields) -> None:
    _log.warning(
        "typed handlers can get a wrong value, because the validator of a field is applied twice: to the row, and to"
        " what the serializer has written. Make the validator idempotent, or move its calculation into the serializer",
        extra=fields,
    )


def misread(fields: LogFields) -> None:
    _log.warning(
        "typed handlers get a number or time that differs from the row's, because a serializer of the declared model"
        " changes it. Unless that is a mask, remove the serializer. To send the formatted value too, make it a"
        " computed_field, and pass Model.model_validate(row, from_attributes=True) as the data",
        extra=fields,
    )


def not_converted(fields: LogFields) -> None:
    _log.warning(
        "a field of a row may be sent unmasked, because its declared model has raised an exception. To see it, call"
        " Model.model_validate(row, from_attributes=True).model_dump_json()",
        extra=fields,
    )


def without_alias(fields: LogFields) -> None:
    _log.warning(
        "a row bypassed the alias of a declared field, so the event's key does not match the JSON Schema. Pass"
        " Model.model_validate(row, from_attributes=True) as the data",
        extra=fields,
    )


def too_large(fields: LogFields) -> None:
    _log.warning(
        "the declared model has made a row larger than max_payload_bytes. The event is still sent. Send less data, or"
        " raise max_payload_bytes",
        extra=fields,
    )


def unreadable(fields: LogFields) -> None:
    _log.warning(
        "typed handlers cannot read an event: its model rejects the JSON that it wrote for a row. Make each"
        " serializer write a value that its field accepts, and give a default to each field that is left out",
        extra=fields,
    )


def bypassed(fields: LogFields) -> None:
    _log.warning(
        "a subclass bypassed the serializer or the alias of a declared field, so every reader gets the field as the"
        " subclass writes it. Pass an instance of the declared model as the data",
        extra=fields,
    )
