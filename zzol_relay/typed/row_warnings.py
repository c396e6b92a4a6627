"""What ``TypeWriter`` logs if a row cannot be sent as its declared model describes it."""

LEFT_OUT = (
    "the relationships of a row were left out of an event, so handlers get their defaults. Correct the reason, or"
    " remove the field from the declared model"
)
NOT_LOADED = (
    "a declared relationship is not loaded, so it was left out of an event. The relay runs no query: load it first,"
    " for example with selectinload()"
)
WITHOUT_CLASS = (
    "a relationship was left out of an event, because its field would take every column. Give the field a model, which"
    " names the columns"
)
UNMASKED = (
    "a field is sent unmasked, as the row has it, because its validator changes or refuses its own result, and handlers"
    " validate the event again. Make the validator keep its own result, or mask the field with a field_serializer"
)
NOT_CONVERTED = (
    "a field of a row may be sent unmasked, because its declared model has raised an exception. To see it, call"
    " Model.model_validate(row, from_attributes=True).model_dump_json()"
)
WITHOUT_ALIAS = (
    "a row bypassed the alias of a declared field, so the key is not that of the JSON Schema. Pass"
    " Model.model_validate(row, from_attributes=True) as the data"
)
TOO_LARGE = (
    "the declared model has made a row larger than max_payload_bytes. The event is still sent. Send less data, or raise"
    " max_payload_bytes"
)
UNREADABLE = (
    "typed handlers cannot read an event: its model refuses what it has written for a row. Make each serializer write a"
    " value that its field accepts, and give a default to each field that is left out"
)
