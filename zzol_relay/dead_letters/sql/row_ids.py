"""Keep an ID of the wrong kind from selecting a row.

MySQL compares text with a number by converting the text's leading digits. The event ID ``01a2...`` would therefore
match row 1, and the number 1 would match every event ID whose first byte is that digit.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterable
from numbers import Number
from typing import Any

_WHOLE_NUMBER = re.compile(r"\s*\+?0*([0-9]{1,18})(\.0*)?\s*", re.ASCII)
_BINARY = (bytes, bytearray, memoryview)


def row_numbers(ids: Iterable[Any]) -> list[int]:
    """Return the IDs that are whole numbers, as integers. They may be given as text."""
    numbers = []
    for id in _each(ids):
        if isinstance(id, int):
            numbers.append(id)
        elif isinstance(id, tuple) and len(id) == 1:
            # A cursor's fetchall() returns each ID as a row with one column.
            numbers += row_numbers(id)
        elif not isinstance(id, uuid.UUID):
            text = bytes(id).decode("latin-1") if isinstance(id, _BINARY) else str(id)
            if match := _WHOLE_NUMBER.fullmatch(text):
                numbers.append(int(match[1]))
    return numbers


def event_ids(ids: Iterable[Any]) -> list[Any]:
    """Return the IDs that aren't numbers."""
    return [id for id in _each(ids) if not isinstance(id, Number)]


def _each(ids: Iterable[Any]) -> Iterable[Any]:
    # Text is a single ID. Iterating over "12" would select the rows 1 and 2.
    return [ids] if isinstance(ids, (str, *_BINARY)) else ids
