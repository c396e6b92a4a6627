"""Print results as tables on a terminal, as tab-separated lines when piped, or as JSON on request.

``rich`` is slow to load, so it is imported inside the functions that use it.
"""

from __future__ import annotations

import dataclasses
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import orjson

from zzol_relay.base.events.data import format_data
from zzol_relay.dead_letters.filters import ErrorGroup
from zzol_relay.operations.event_history import DirectEvent
from zzol_relay.operations.formatting import format_relative
from zzol_relay.operations.results import UndoneEvent
from zzol_relay.outbox.records import OutboxRecord

MAX_GROUPS = 20
_UTC = orjson.OPT_NAIVE_UTC | orjson.OPT_UTC_Z
_BREAKS_AND_CONTROLS = re.compile("[\\x7f-\\x9f\\u2028\\u2029]")
"""Control characters and line breaks that are valid in JSON strings but confuse terminals or ``splitlines()``."""


def print_json(value: object) -> None:
    """Print indented JSON, with times in UTC."""
    print(_printable(orjson.dumps(value, option=orjson.OPT_INDENT_2 | _UTC)))


def print_json_line(value: object) -> None:
    """Print JSON on one line, with times in UTC."""
    print(_printable(orjson.dumps(value, option=_UTC)))


def _printable(json: bytes) -> str:
    """Escape ``_BREAKS_AND_CONTROLS``. They can only occur inside strings, so the JSON value is unchanged."""
    return _BREAKS_AND_CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", json.decode())


def print_note(note: str) -> None:
    """Print a line on stderr, so that it does not reach a script that reads the result."""
    print(f"zzol-relay: {note}", file=sys.stderr)


def is_terminal() -> bool:
    """Return whether stdout is a terminal. Piped columns and values must stay stable, because scripts parse them."""
    from rich.console import Console

    return Console().is_terminal


def print_table(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table or, when piped, a header and one tab-separated line per row."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console()
    if not console.is_terminal:
        for row in ([column.lower().replace(" ", "_") for column in columns], *rows):
            print("\t".join(map(_clean, row)))
        return
    table = Table(header_style="bold")
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        table.add_row(*(Text(_clean(value)) for value in row))
    console.print(table)


def print_pairs(pairs: Sequence[tuple[str, object]]) -> None:
    """Print one name and value per line, separated by a tab when piped."""
    from rich.console import Console
    from rich.text import Text

    console = Console()
    width = max((len(name) for name, _ in pairs), default=0)
    for name, value in pairs:
        if console.is_terminal:
            console.print(Text.assemble((name.ljust(width), "bold"), "  ", _clean(value)), soft_wrap=True)
        else:
            print(f"{name.lower().replace(' ', '_')}\t{_clean(value)}")


def print_groups(groups: Sequence[ErrorGroup], json: bool, *, count_all: Callable[[], int]) -> None:
    """Print the first ``MAX_GROUPS`` error groups, and note how many events are in any remaining groups."""
    if len(groups) > MAX_GROUPS:
        groups = groups[:MAX_GROUPS]
        others = max(0, count_all() - sum(group.count for group in groups))
        print_note(f"these are the {MAX_GROUPS} largest groups. Events with other errors: {others:,}.")
    if json:
        print_json(groups)
        return
    rows = [(g.id, g.count, format_relative(g.first_seen), format_relative(g.last_seen), g.error) for g in groups]
    print_table(("Group", "Events", "First seen", "Last seen", "Error"), rows)


def record_fields(record: OutboxRecord | DirectEvent, *, payload: bool = False) -> dict[str, Any]:
    """Convert an event to a dictionary. The payload is included only on request, as it may contain personal data."""
    fields = {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
    fields["status"] = str(record.status)
    fields["published_at"] = record.published_at if isinstance(record, OutboxRecord) else record.created_at
    del fields["payload"]
    if payload:
        fields["payload"] = _decoded(record.payload)
    return fields


def undone_fields(event: UndoneEvent, *, payload: bool = False) -> dict[str, Any]:
    """Convert an undone event (sent, but its commit was lost) to a dictionary, with the payload only on request."""
    fields = dataclasses.asdict(event)
    del fields["payload"]
    if payload:
        fields["payload"] = _decoded(event.payload)
    return fields


def _decoded(payload: bytes) -> orjson.Fragment | str:
    try:
        return orjson.Fragment(format_data(payload))
    except ValueError:
        # The payload may not be valid JSON, because other programs can write to a stream.
        return payload.decode(errors="backslashreplace")


@contextmanager
def progress(what: str, total: int | None) -> Iterator[Callable[[int], None]]:
    """Show a progress bar if stderr is a terminal. Call the yielded function with the number of items done."""
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda done: None
        return
    columns = (TextColumn(what), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task(what, total=total)
        yield lambda done: bar.update(task, completed=done)


def _clean(value: object) -> str:
    # Control characters in the data must not reach the terminal or break a line.
    text = "-" if value is None else str(value)
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
