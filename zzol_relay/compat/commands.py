"""The pre-release's commands and options. ``zzol-relay`` runs this ``app`` when the command line uses any of them."""

from __future__ import annotations

import copy
import sys
import uuid
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from zzol_relay.cli import dead_letters as today
from zzol_relay.cli import program
from zzol_relay.cli.context import Json, Yes, open_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.filters import (
    After,
    All,
    Count,
    InGroup,
    Limit,
    NewerThan,
    OfConsumer,
    OfType,
    OlderThan,
    Payload,
    WithError,
)
from zzol_relay.cli.find import find as find_today
from zzol_relay.cli.output import print_json, print_note, print_pairs, print_table, record_fields
from zzol_relay.cli.settings import settings as settings_today
from zzol_relay.compat import json_keys
from zzol_relay.compat.dead_letters import InboxDeadLetters
from zzol_relay.compat.deprecation import deprecated
from zzol_relay.compat.filters import joined_aggregate
from zzol_relay.compat.finding import OldEvents
from zzol_relay.compat.settings_table import settings_table
from zzol_relay.consumers.sql.dead_letter_queue import ConsumerDeadLetter
from zzol_relay.dead_letters.sql.failure_list import DeadLetterFilter
from zzol_relay.operations.formatting import format_duration, format_time
from zzol_relay.outbox.sql.writer import OutboxRecord

OfStream = Annotated[str | None, typer.Option("--stream", hidden=True)]
OfAggregate = Annotated[str | None, typer.Option("--aggregate", metavar="TYPE:ID", hidden=True)]


def _without(original: typer.Typer, *names: str) -> typer.Typer:
    made = copy.copy(original)
    made.registered_commands = [each for each in original.registered_commands if each.name not in names]
    made.registered_groups = [each for each in original.registered_groups if each.name not in names]
    return made


app = _without(program.app, "dead-letters", "find", "settings")
outbox = _without(today.app, "list", "replay", "discard")
inbox = typer.Typer(help="Deprecated: use dead-letters --consumers.", no_args_is_help=True, rich_markup_mode=None)
app.add_typer(outbox, name="dead-letters")
app.add_typer(inbox, name="inbox-dead-letters", hidden=True)


@inbox.callback()
def _warn_of_inbox() -> None:
    _warn("inbox-dead-letters", "Use dead-letters, with --consumers for list and --all.")


@outbox.command("list")
def list_outbox(
    context: typer.Context,
    stream: OfStream = None,
    aggregate: OfAggregate = None,
    type: OfType = None,
    error: WithError = None,
    group: InGroup = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
    limit: Limit = 100,
    after: After = 0,
    count: Count = False,
    json: Json = False,
) -> None:
    """List dead letters, oldest first, without their payloads."""
    wanted = DeadLetterFilter(
        channel=_channel(stream, aggregate), type=type, error=error, older_than=older_than, newer_than=newer_than,
        group=group,
    )  # fmt: skip
    with open_relay(options_of(context)) as relay:
        if count:
            print(relay.dead_letters.count(wanted))
            return
        found = _first_page(relay.dead_letters.list(wanted, limit=limit + 1, after=after), limit)
    if json:
        print_json([record_fields(each, json=True) for each in found])
    else:
        print_table(
            ("No", "Event id", "Type", "Stream key", "Aggregate", "Sequence", "Attempts", "Since", "Error"),
            [(*_row(each), each.retry_count, format_time(each.due_at), each.last_error) for each in found],
        )


@outbox.command("replay", help="Replay dead letters, giving each a full set of attempts.")
@outbox.command("discard", help="Discard dead letters permanently. Asks for confirmation.")
def move_outbox(
    context: typer.Context,
    ids: Annotated[list[uuid.UUID] | None, typer.Argument(metavar="ID", show_default=False)] = None,
    every: All = False,
    stream: OfStream = None,
    aggregate: OfAggregate = None,
    type: OfType = None,
    error: WithError = None,
    group: InGroup = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
    yes: Yes = False,
) -> None:
    today.move(
        context, ids, every, channel=_channel(stream, aggregate), type=type, error=error, group=group,
        older_than=older_than, newer_than=newer_than, yes=yes,
    )  # fmt: skip


@inbox.command("list")
def list_inbox(
    context: typer.Context,
    consumer: OfConsumer = None,
    stream: OfStream = None,
    aggregate: OfAggregate = None,
    type: OfType = None,
    error: WithError = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
    limit: Limit = 100,
    after: After = 0,
    count: Count = False,
    json: Json = False,
) -> None:
    """List consumer dead letters, oldest first, without their payloads."""
    wanted = DeadLetterFilter(
        channel=_channel(stream, aggregate), type=type, error=error, older_than=older_than, newer_than=newer_than,
        consumer=consumer,
    )  # fmt: skip
    with open_relay(options_of(context)) as relay:
        letters = InboxDeadLetters(relay.consumer_dead_letters)
        if count:
            print(letters.count(wanted))
            return
        found = _first_page(letters.list(wanted, limit=limit + 1, after=after), limit)
    if json:
        print_json([_fields(each) for each in found])
        return
    print_table(
        ("No", "Consumer", "Event id", "Type", "Stream key", "Entry", "Aggregate", "Deliveries", "Since", "Error"),
        [
            (each.id, each.consumer, each.event_id, each.event_type, each.stream_key, each.entry_id,
             joined_aggregate(each.channel), each.deliveries, format_time(each.updated_at), each.last_error)
            for each in found
        ],
    )  # fmt: skip


@inbox.command("show")
def show_inbox(
    context: typer.Context,
    number: Annotated[int, typer.Argument(metavar="NO", show_default=False)],
    payload: Payload = False,
    json: Json = False,
) -> None:
    """Show one consumer dead letter."""
    with open_relay(options_of(context)) as relay:
        letter = relay.consumer_dead_letters.show(number)
    fields = _fields(letter, payload)
    if json:
        print_json(fields)
    else:
        print_pairs([(name, today._text(value)) for name, value in fields.items()])


@inbox.command("replay", help="Replay dead letters to their consumers.")
@inbox.command("discard", help="Discard dead letters permanently. Asks for confirmation.")
def move_inbox(
    context: typer.Context,
    numbers: Annotated[list[int] | None, typer.Argument(metavar="NO", show_default=False)] = None,
    every: All = False,
    consumer: OfConsumer = None,
    stream: OfStream = None,
    aggregate: OfAggregate = None,
    type: OfType = None,
    error: WithError = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
    yes: Yes = False,
) -> None:
    today.move(
        context, numbers, every, consumers=every, consumer=consumer, channel=_channel(stream, aggregate), type=type,
        error=error, older_than=older_than, newer_than=newer_than, yes=yes,
    )  # fmt: skip


@app.command("find")
def find(
    context: typer.Context,
    text: Annotated[str, typer.Argument(metavar="[TEXT]", show_default=False)] = "",
    aggregate: OfAggregate = None,
    stream: OfStream = None,
    correlation: Annotated[str | None, typer.Option(help="List recorded events with this correlation ID.")] = None,
    limit: Limit = 100,
    json: Json = False,
    payload: Payload = False,
) -> None:
    """Show an event's history, or search for events."""
    _warn_of_filters(stream, aggregate)
    if sum(map(bool, (text, aggregate, correlation))) != 1:
        raise typer.BadParameter("give an event id, --aggregate or --correlation")
    if not aggregate:
        # --stream has never had an effect without --aggregate.
        find_today(context, text, correlation=correlation, limit=limit, json=json, payload=payload)
        return
    with open_relay(options_of(context)) as relay:
        found: Sequence[OutboxRecord] = OldEvents.of_aggregate(relay.events, aggregate, stream=stream, limit=limit)
    if json:
        print_json([record_fields(each, json=True) for each in found])
    else:
        print_table(
            ("No", "Event id", "Type", "Stream key", "Aggregate", "Sequence", "Status", "Attempts", "Recorded", "Took"),
            [(*_row(each), each.status, each.retry_count, format_time(each.created_at), _took(each)) for each in found],
        )
    if len(found) == limit:
        print_note(f"the list stops at {limit:,} events. Raise --limit to look for more.")
    if not found:
        raise typer.Exit(Exit.FAILED)


@app.command("settings")
def settings(
    context: typer.Context,
    markdown: Annotated[bool, typer.Option("--markdown", hidden=True)] = False,
    json: Json = False,
) -> None:
    """Show the current settings and their sources. Passwords are masked."""
    if markdown:
        _warn("settings --markdown", "Read docs/reference/settings.md.")
        print(settings_table(), end="")
    else:
        settings_today(context, json)


def _first_page(letters: list[Any], limit: int) -> list[Any]:
    if len(letters) > limit:
        print_note(f"more dead letters match. Add --after {letters[limit - 1].id} for the next page, or --count.")
    return letters[:limit]


def _warn(old: str, advice: str) -> None:
    # Print the warning too: Python hides a DeprecationWarning that doesn't originate in the user's code.
    print(f"zzol-relay: {old} is deprecated. {advice}", file=sys.stderr)
    deprecated(old, advice)


def _warn_of_filters(stream: str | None, aggregate: str | None) -> None:
    for option, value in (("--stream", stream), ("--aggregate", aggregate)):
        if value is not None:
            _warn(option, "Use --channel.")


def _channel(stream: str | None, aggregate: str | None) -> str | None:
    """Translate --stream and --aggregate into a filter's ``channel``."""
    if stream is None and aggregate is None:
        return None
    _warn_of_filters(stream, aggregate)
    old: dict[str, Any] = {"stream": stream, "aggregate": aggregate}
    return DeadLetterFilter(**old).channel


def _row(record: OutboxRecord) -> tuple[object, ...]:
    aggregate = joined_aggregate(record.channel)
    return record.id, record.event_id, record.event_type, record.stream_key, aggregate, record.sequence


def _took(record: OutboxRecord) -> str:
    at = record.published_at
    return format_duration(None if at is None else (at - record.created_at).total_seconds())


def _fields(letter: ConsumerDeadLetter, payload: bool = False) -> dict[str, Any]:
    return today._fields(letter, payload, json=True) | json_keys.of_channel(letter.channel)
