"""``zzol-relay undone``: list, show, export and discard the events whose commits the database has lost."""

from __future__ import annotations

from typing import Annotated, Any

import orjson
import typer

from zzol_relay.base.plurals import quantity
from zzol_relay.cli.context import Json, Yes, confirm, open_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.filters import After, All, Count, Limit, OfChannel, OfType, Payload
from zzol_relay.cli.jobs import act, name_filter, name_letters, report
from zzol_relay.cli.output import print_json, print_json_line, print_pairs, print_table, undone_fields
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.failure_list import freeze
from zzol_relay.operations.formatting import format_time, parse_duration, parse_number
from zzol_relay.operations.results import UndoneEvent

app = typer.Typer(
    help="Manage sent events whose commits were lost.\n\n"
    "An undone event was published, but the database later lost its transaction in a failover or restore."
    " The event may be the only remaining trace of that transaction. NO is a row number from 'list'.",
    no_args_is_help=True,
    rich_markup_mode=None,
)

_EXPORT_BATCH_EVENTS = 100
"""Number of events that an export loads at a time. Kept small because payloads can be 256 KiB each."""

OlderThan = Annotated[
    float | None,
    typer.Option(parser=parse_duration, metavar="DURATION", help="Minimum time since detection (15m, 2h)."),
]
NewerThan = Annotated[
    float | None, typer.Option(parser=parse_duration, metavar="DURATION", help="Maximum time since detection.")
]


def _parse_id(text: str) -> int:
    number = parse_number(text)
    if number is None:
        raise typer.BadParameter(f"{text!r} is not a number. 'zzol-relay find EVENT_ID' shows the number of an event")
    return number


@app.command("list")
def list_(
    context: typer.Context,
    channel: OfChannel = None,
    type: OfType = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
    limit: Limit = 100,
    after: After = 0,
    count: Count = False,
    json: Json = False,
) -> None:
    """List undone events, oldest first, without their data."""
    row_filter = DeadLetterFilter(channel=channel, type=type, older_than=older_than, newer_than=newer_than)
    with open_relay(options_of(context)) as relay:
        if count:
            print(relay.undone_events.count(row_filter))
            return
        store = relay.undone_events.store
        position = store.position(after) if after else None
        page = store.page(row_filter, order="oldest", after=position, limit=limit)
    if json:
        print_json([undone_fields(event) for event in page.letters])
    else:
        columns = ("No", "Event id", "Type", "Channel", "Sequence", "Occurred", "Found")
        print_table(columns, [_row(event) for event in page.letters])
    if page.next is not None:
        typer.echo(f"zzol-relay: there are more; add --after {page.next.id} to see them", err=True)


@app.command()
def show(
    context: typer.Context,
    id: Annotated[
        Any, typer.Argument(metavar="NO", parser=_parse_id, show_default=False, help="A row number from 'list'.")
    ],
    payload: Payload = False,
    json: Json = False,
) -> None:
    """Show one undone event, even if it was discarded.

    Because the payload may contain personal data, it is printed only with --payload.
    """
    with open_relay(options_of(context)) as relay:
        fields = undone_fields(relay.undone_events.show(id), payload=payload)
    if json:
        print_json(fields)
        return
    if payload:
        fields["payload"] = orjson.dumps(fields["payload"]).decode()
    print_pairs([(name, format_time(value) if name.endswith("_at") else value) for name, value in fields.items()])


@app.command()
def export(
    context: typer.Context,
    channel: OfChannel = None,
    type: OfType = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
) -> None:
    """Print all undone events with their data, as JSON Lines.

    Events from the same failover or restore are printed oldest first, preserving each channel's order. The output may
    contain personal data.
    """
    row_filter = DeadLetterFilter(channel=channel, type=type, older_than=older_than, newer_than=newer_than)
    with open_relay(options_of(context)) as relay:
        events = relay.undone_events.list(row_filter, limit=_EXPORT_BATCH_EVENTS)
        while events:
            for event in events:
                print_json_line(undone_fields(event, payload=True))
            events = relay.undone_events.list(row_filter, limit=_EXPORT_BATCH_EVENTS, after=events[-1].id)


@app.command()
def discard(
    context: typer.Context,
    ids: Annotated[
        list[Any] | None,
        typer.Argument(metavar="NO", parser=_parse_id, show_default=False, help="Row numbers from 'list'."),
    ] = None,
    every: All = False,
    channel: OfChannel = None,
    type: OfType = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
    yes: Yes = False,
) -> None:
    """Remove events from the list once you have dealt with them. Asks for confirmation."""
    row_filter = DeadLetterFilter(channel=channel, type=type, older_than=older_than, newer_than=newer_than)
    ids = list(dict.fromkeys(ids or ()))
    if every == bool(ids):
        raise typer.BadParameter("give either numbers or --all")
    if ids and row_filter.given():
        raise typer.BadParameter("filters need --all")
    with open_relay(options_of(context)) as relay:
        undone = relay.undone_events
        scope = name_filter(row_filter)
        # Exclude events that are discovered or become old enough while the prompt is open.
        row_filter = freeze(row_filter, undone.store.now())
        total = len(ids) or undone.count(row_filter)
        if total:
            events = quantity(total, "undone event")
            named = name_letters(undone.store.by_row_numbers(ids))
            confirm(f"{named}Discard {events}{scope}? An undone event may be the only trace of its transaction.", yes)
        moved = report(relay, [act(undone, "discard", ids or row_filter, expected=total)])
    if not moved:
        raise typer.Exit(Exit.FAILED)


def _row(event: UndoneEvent) -> tuple[object, ...]:
    return (
        event.id,
        event.event_id,
        event.event_type,
        event.channel,
        event.sequence,
        format_time(event.occurred_at),
        format_time(event.found_at),
    )
