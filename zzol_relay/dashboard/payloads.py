"""Preview and search the payloads in a list of failed events.

The search runs in this process, so that the search text never reaches the database, which may log statements.

A *row number* is the primary key of a failed event's row.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.failure_list import FailureList, ListCursor, Order

_PREVIEW_CHARACTERS = 160
_MAX_SEARCHED_BYTES = 16 * 2**20
_ESCAPED_SLASH = re.compile(r"(\\\\)|\\(/)")
"""Also matches an escaped backslash, so that its second half isn't taken for the start of an escape."""


@dataclasses.dataclass(frozen=True, slots=True)
class Matches:
    """The result of a payload search.

    - ``numbers``: the matching row numbers.
    - ``searched``: how many payloads were searched.
    - ``skipped``: how many other payloads were hidden or not stored.
    - ``next``: the cursor from which to continue, or None at the end of the list.
    """

    numbers: list[int]
    searched: int
    skipped: int
    next: ListCursor | None


class Payloads:
    """Reads only the payloads of those event types for which ``is_visible`` is true."""

    def __init__(self, store: FailureList[Any, Any], is_visible: Callable[[str | None], bool]) -> None:
        self._store = store
        self._is_visible = is_visible

    def previews(self, failed_events: Sequence[Any]) -> dict[int, str]:
        """The start of each payload, by row number."""
        visible = [letter.id for letter in failed_events if self._is_visible(letter.event_type)]
        return {number: _shorten(_text(payload)) for number, payload in self._store.payloads(visible).items()}

    def search(
        self, text: str, row_filter: DeadLetterFilter, *, order: Order, after: ListCursor | None, scan_limit: int
    ) -> Matches:
        """Search case-insensitively for ``text``, reading at most ``scan_limit`` rows and about 16 MiB."""
        rows, next_ = self._store.payload_sizes(row_filter, order=order, after=after, scan_limit=scan_limit)
        candidates = []
        size = 0
        visited = 0
        for row in rows:
            visited += 1
            if row.size is not None and self._is_visible(row.event_type):
                candidates.append(row.id)
                size += row.size
            if size >= _MAX_SEARCHED_BYTES and visited < len(rows):
                next_ = ListCursor(row.id, row.sorted_by)
                break
        payloads = self._store.payloads(candidates)
        needle = _normalize(text)
        numbers = [each for each in candidates if each in payloads and needle in _normalize(_text(payloads[each]))]
        return Matches(numbers, searched=len(payloads), skipped=visited - len(payloads), next=next_)


def _text(payload: bytes) -> str:
    if b"\\u" in payload:
        # Undo the escapes that some producers use for all non-ASCII characters.
        with suppress(ValueError, RecursionError, msgspec.MsgspecError):
            payload = msgspec.json.encode(msgspec.json.decode(payload))
    return payload.decode(errors="replace")


def _normalize(text: str) -> str:
    if "\\/" in text:
        # PHP's json_encode() escapes slashes.
        text = _ESCAPED_SLASH.sub(r"\1\2", text)
    # Ignore the space after a JSON key, because people copy search text from the pretty-printed event page.
    return text.casefold().replace('": ', '":')


def _shorten(text: str) -> str:
    return text if len(text) <= _PREVIEW_CHARACTERS else f"{text[:_PREVIEW_CHARACTERS]}…"
