"""The options that select dead letters and retries."""

from __future__ import annotations

from typing import Annotated

import typer

from zzol_relay.operations.formatting import parse_duration

__all__ = ["InGroup", "NewerThan", "OfChannel", "OfConsumer", "OfType", "OlderThan", "WithError"]

OfConsumer = Annotated[str | None, typer.Option("--consumer", metavar="NAME", help="Only those of this consumer.")]
OfChannel = Annotated[
    str | None, typer.Option("--channel", metavar="ROOM:ABCD", help="Only this channel; ROOM for the whole stream.")
]
OfType = Annotated[str | None, typer.Option("--type", help="Only this event type.")]
WithError = Annotated[str | None, typer.Option("--error", metavar="TEXT", help="Only if the last error contains this.")]
OlderThan = Annotated[
    float | None, typer.Option(parser=parse_duration, metavar="DURATION", help="Only if dead for longer: 15m, 2h.")
]
NewerThan = Annotated[
    float | None, typer.Option(parser=parse_duration, metavar="DURATION", help="Only if dead for less than this.")
]
InGroup = Annotated[int | None, typer.Option("--group", metavar="NO", help="Only this error, as 'errors' lists it.")]
