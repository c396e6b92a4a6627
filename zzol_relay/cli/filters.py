"""Shared options for selecting and displaying dead letters, retries and undone events."""

from __future__ import annotations

from typing import Annotated

import typer

from zzol_relay.operations.formatting import parse_duration

OfConsumer = Annotated[str | None, typer.Option("--consumer", metavar="NAME", help="Filter by consumer.")]
OfChannel = Annotated[
    str | None, typer.Option("--channel", metavar="ROOM:ABCD", help="Filter by channel, or by stream (ROOM).")
]
OfType = Annotated[str | None, typer.Option("--type", help="Filter by event type.")]
WithError = Annotated[str | None, typer.Option("--error", metavar="TEXT", help="Filter by text in the last error.")]
OlderThan = Annotated[
    float | None,
    typer.Option(
        parser=parse_duration, metavar="DURATION", help="Minimum time since the event became a dead letter (15m, 2h)."
    ),
]
NewerThan = Annotated[
    float | None,
    typer.Option(parser=parse_duration, metavar="DURATION", help="Maximum time since the event became a dead letter."),
]
InGroup = Annotated[int | None, typer.Option("--group", metavar="NO", help="Filter by error group; see 'errors'.")]
Limit = Annotated[int, typer.Option(min=1, max=10_000, help="Maximum number of rows to print.")]
After = Annotated[int, typer.Option(min=0, metavar="NO", help="Continue after the row with this number.")]
Count = Annotated[bool, typer.Option("--count", help="Print only the number of matches.")]
All = Annotated[bool, typer.Option("--all", help="Select all events that match the filters. Asks for confirmation.")]
Payload = Annotated[bool, typer.Option("--payload", help="Print the event's data too.")]


def refuse_empty_consumer(consumer: str | None) -> None:
    """Refuse ``--consumer ""``, which often comes from an unset shell variable."""
    if consumer == "":
        raise typer.BadParameter("--consumer is empty; name a consumer, or leave the option out")
