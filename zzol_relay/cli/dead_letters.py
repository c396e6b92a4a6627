"""``zzol-relay dead-letters``: list, show, replay and discard dead letters, and show the audit log."""

from __future__ import annotations

import dataclasses
import enum
import functools
import sys
import uuid
from datetime import datetime
from typing import Annotated, Any

import orjson
import typer

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.base.errors import DeadLetterError
from zzol_relay.base.plurals import quantity
from zzol_relay.cli.context import Json, Yes, confirm, open_relay, options_of
from zzol_relay.cli.dead_letter_hints import (
    report_exhausted,
    report_overtaken,
    suggest_event_ids,
    suggest_other_consumers,
    suggest_other_kind,
    suggest_row_numbers,
)
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.filters import (
    After,
    All,
    Count,
    InGroup,
    Limit,
    NewerThan,
    OfChannel,
    OfConsumer,
    OfType,
    OlderThan,
    Payload,
    WithError,
    refuse_empty_consumer,
)
from zzol_relay.cli.output import (
    MAX_GROUPS,
    print_groups,
    print_json,
    print_note,
    print_pairs,
    print_table,
    progress,
    record_fields,
)
from zzol_relay.cli.pending_replays import Pending, WithoutPending, discard_pending, suggest_pending
from zzol_relay.cli.replay_wait import ReplayWaiter, Wait
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.failure_list import freeze
from zzol_relay.dead_letters.sql.resolved_list import LettersByStatus
from zzol_relay.operations.filter_words import describe_filter
from zzol_relay.operations.formatting import format_time, parse_time
from zzol_relay.outbox.records import OutboxRecord

_ID = "The event ID of an outbox dead letter, or the row number (from 'list') of a consumer dead letter."

app = typer.Typer(
    help="List, replay and discard dead letters.\n\n"
    "Dead letters are events that could not be published, or that a consumer could not handle."
    " Identify outbox dead letters by event ID, and consumer dead letters by the row number from 'list'.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


def _parse_id(text: str) -> uuid.UUID | int:
    try:
        return int(text) if text.isdecimal() and len(text) < 20 else uuid.UUID(text)
    except ValueError:
        raise typer.BadParameter(f"{text!r} is neither an event id nor a number") from None


Consumers = Annotated[bool, typer.Option("--consumers", help="Select consumer, not outbox, dead letters.")]


class _Resolution(enum.StrEnum):
    REPLAYED = "replayed"
    DISCARDED = "discarded"
    COMPENSATED = "compensated"
    ALL = "all"


_STATUSES = {
    None: ("DEAD_LETTER",),
    _Resolution.REPLAYED: ("PENDING", "DONE"),
    _Resolution.DISCARDED: ("DISCARDED",),
    _Resolution.COMPENSATED: ("COMPENSATED",),
    _Resolution.ALL: ("DEAD_LETTER", "PENDING", "DONE", "DISCARDED", "COMPENSATED"),
}

OutOfOrder = Annotated[
    bool,
    typer.Option(
        "--out-of-order",
        help="Apply consumer dead letters even after later events of their channels, which can overwrite newer data."
        " Not available for discard.",
    ),
]
WithStatus = Annotated[
    _Resolution | None,
    typer.Option(
        metavar="STATUS",
        help="Select consumer dead letters by status: 'replayed', 'discarded', 'compensated' or 'all'."
        " Default: only the open ones.",
    ),
]
Since = Annotated[
    datetime | None,
    typer.Option(
        parser=parse_time,
        metavar="WHEN",
        help="Select consumer dead letters created since this time."
        " A UTC time such as 2026-01-31T08:15, or 2h for two hours ago.",
    ),
]
Until = Annotated[
    datetime | None,
    typer.Option(parser=parse_time, metavar="WHEN", help="Select consumer dead letters created before this time."),
]


@app.command("list")
def list_(
    context: typer.Context,
    consumers: Consumers = False,
    consumer: OfConsumer = None,
    channel: OfChannel = None,
    type: OfType = None,
    error: WithError = None,
    group: InGroup = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
    status: WithStatus = None,
    since: Since = None,
    until: Until = None,
    limit: Limit = 100,
    after: After = 0,
    count: Count = False,
    json: Json = False,
    payload: Payload = False,
) -> None:
    """List dead letters. Payloads are printed only with --payload.

    Outbox dead letters are listed oldest first. Consumer dead letters are sorted by consumer, and then oldest first.
    """
    row_filter = DeadLetterFilter(
        channel=channel,
        type=type,
        error=error,
        older_than=older_than,
        newer_than=newer_than,
        consumer=consumer,
        group=group,
    )
    consumers = consumers or consumer is not None
    looks_back = bool(status or since or until)
    if looks_back and not consumers:
        raise typer.BadParameter("--status, --since and --until need --consumers or --consumer")
    if since and until and since >= until:
        raise typer.BadParameter("--since must be earlier than --until")
    with open_relay(options_of(context)) as relay:
        letters = _dead_letters(relay, consumers)
        if looks_back:
            database = process_of(relay).database
            letters = LettersByStatus(database, relay.settings, _STATUSES[status], since=since, until=until)
        # The hints are about open dead letters.
        if not json and status is None:
            suggest_other_kind(relay, consumers, "see")
            suggest_other_consumers(relay, consumer)
        if count:
            print(letters.count(row_filter))
            return
        found = letters.list(row_filter, limit=limit + 1, after=after)
    if len(found) > limit:
        del found[limit:]
        print_note(f"more dead letters match. Add --after {found[-1].id} for the next page, or --count.")
    if json:
        print_json([_fields(letter, payload) for letter in found])
        return
    columns = ["No", "Event id", "Type", "Channel", "Sequence", "Attempts", "Since", "Error"]
    rows = [_row(letter) for letter in found]
    if looks_back:
        columns += ["Status", "First failed"]
        rows = [(*row, each.status, format_time(each.created_at)) for row, each in zip(rows, found, strict=True)]
    if payload:
        columns.append("Payload")
        rows = [(*row, _payload_text(each)) for row, each in zip(rows, found, strict=True)]
    print_table(("Consumer", *columns) if consumers else columns, rows)


@app.command()
def errors(
    context: typer.Context, consumers: Consumers = False, consumer: OfConsumer = None, json: Json = False
) -> None:
    """Group dead letters by error. Pass a group's number to other commands with --group."""
    with open_relay(options_of(context)) as relay:
        consumers = consumers or consumer is not None
        if not json:
            suggest_other_kind(relay, consumers, "see")
            suggest_other_consumers(relay, consumer)
        letters = _dead_letters(relay, consumers)
        row_filter = DeadLetterFilter(consumer=consumer)
        print_groups(
            letters.groups(row_filter, limit=MAX_GROUPS + 1), json, count_all=lambda: letters.count(row_filter)
        )


@app.command()
def show(
    context: typer.Context,
    id: Annotated[Any, typer.Argument(metavar="ID", parser=_parse_id, show_default=False, help=_ID)],
    payload: Payload = False,
    json: Json = False,
) -> None:
    """Show one dead letter, and how many events wait behind it.

    Because the payload may contain personal data, it is printed only with --payload, and payload values in the error
    message are replaced with <data>. To see where a consumer's handler failed, run "zzol-relay find EVENT_ID".
    """
    with open_relay(options_of(context)) as relay:
        of_consumer = isinstance(id, int)
        try:
            letter = _dead_letters(relay, of_consumer).show(id)
        except DeadLetterError as error:
            if of_consumer:
                raise
            suggest_row_numbers(relay, [id], "show")
            raise DeadLetterError(f"in the outbox, {error}") from None
        fields = _fields(letter, payload)
        if not of_consumer:
            fields["waiting_behind"] = relay.events.waiting_behind(id)
    if json:
        print_json(fields)
    else:
        print_pairs([(name, _text(value)) for name, value in fields.items()])


@app.command(
    "replay",
    cls=WithoutPending,
    help="Replay dead letters. Outbox dead letters get a full set of attempts, and consumer dead letters get one.",
)
@app.command("discard", help="Discard dead letters permanently. Asks for confirmation.")
def move(
    context: typer.Context,
    ids: Annotated[
        list[Any] | None, typer.Argument(metavar="ID", parser=_parse_id, show_default=False, help=_ID)
    ] = None,
    every: All = False,
    consumers: Consumers = False,
    consumer: OfConsumer = None,
    channel: OfChannel = None,
    type: OfType = None,
    error: WithError = None,
    group: InGroup = None,
    older_than: OlderThan = None,
    newer_than: NewerThan = None,
    yes: Yes = False,
    wait: Wait = None,
    pending: Pending = False,
    out_of_order: OutOfOrder = False,
) -> None:
    """Replay or discard dead letters, selected by ID or by filter."""
    refuse_empty_consumer(consumer)
    row_filter = DeadLetterFilter(
        channel=channel,
        type=type,
        error=error,
        older_than=older_than,
        newer_than=newer_than,
        consumer=consumer,
        group=group,
    )
    ids = list(dict.fromkeys(ids or ()))
    if every == bool(ids):
        raise typer.BadParameter("give either ids or --all")
    if ids and (consumers or row_filter.given()):
        raise typer.BadParameter(
            "filters need --all. With ids, leave out the filters and --consumers;"
            " a row number from 'list' already identifies a consumer dead letter"
        )
    if wait is not None and context.info_name == "discard":
        raise typer.BadParameter("a discard has no result to wait for; leave out --wait")
    if len({isinstance(id, int) for id in ids}) > 1:
        raise typer.BadParameter("give either event ids or numbers, not both")
    consumers = consumers or consumer is not None or any(isinstance(id, int) for id in ids)
    if out_of_order and (context.info_name == "discard" or not consumers):
        raise typer.BadParameter("--out-of-order applies only to a replay of consumer dead letters")
    if pending:
        if not consumers:
            raise typer.BadParameter(
                "--pending needs --consumers, --consumer or row numbers. It doesn't apply to replayed outbox events,"
                " which may already be in Redis; if one keeps failing, use 'zzol-relay retries discard'"
            )
        with open_relay(options_of(context)) as relay:
            discard_pending(relay, ids, row_filter, yes=yes)
        return
    replay = context.info_name == "replay"
    command = "replay" if replay else "discard"
    done = "replayed" if replay else "discarded"
    question = "Replay {}{}?" if replay else "Permanently discard {}{}?"
    with open_relay(options_of(context)) as relay:
        letters = _dead_letters(relay, consumers)
        act = functools.partial(letters.replay, out_of_order=out_of_order) if replay else letters.discard
        if replay and consumers:
            report_overtaken(relay, ids or row_filter, out_of_order=out_of_order)
        waiter = None if wait is None else ReplayWaiter(relay, wait)
        tag = waiter.tag if waiter else None
        if every:
            suggest_other_kind(relay, consumers, command)
            suggest_other_consumers(relay, consumer)
            filters = describe_filter(row_filter.given())
            if not yes:
                # Exclude events that fail or become old enough while the prompt is open: nobody has confirmed those.
                row_filter = freeze(row_filter, letters.store.now())
            total = letters.count(row_filter)
            if total:
                confirm(question.format(quantity(total, "dead letter"), f" ({filters})" if filters else ""), yes)
            with progress(done, total) as report_progress:
                moved = act(row_filter, limit=None if yes else total, progress=report_progress, tag=tag)
            if replay and moved < total:
                report_exhausted(letters.store.exhausted(row_filter))
        else:
            if consumers:
                suggest_event_ids(relay, ids)
            if not replay:
                confirm(question.format(quantity(len(ids), "dead letter"), ""), yes)
            exhausted = letters.store.exhausted(ids) if replay else []
            moved = act(ids, tag=tag)
            report_exhausted(exhausted)
            missing = len(ids) - moved - len(exhausted)
            if missing:
                kind = "dead letters" if consumers else "dead letters of the outbox"
                print(f"zzol-relay: {missing} of {len(ids)} are not {kind}", file=sys.stderr)
                if not consumers:
                    suggest_row_numbers(relay, ids, command)
        print(f"{done} {moved}", flush=True)
        if consumers and not replay and not moved:
            suggest_pending(relay, ids, row_filter)
        if waiter and moved:
            waiter.report(moved)
    if not moved:
        raise typer.Exit(Exit.FAILED)


@app.command()
def audit(
    context: typer.Context,
    limit: Limit = 100,
    json: Json = False,
) -> None:
    """Show the audit log, newest first. It lists who replayed, discarded, paused or republished what."""
    with open_relay(options_of(context)) as relay:
        found = relay.dead_letters.audit(limit + 1)
    if len(found) > limit:
        del found[limit:]
        print_note(f"these are the newest {limit:,} audit entries. Raise --limit to see older ones.")
    if json:
        print_json(found)
    else:
        print_table(("At", "Who", "Action", "Rows", "What"), [_audit_row(entry) for entry in found])


def _dead_letters(relay: Relay, of_consumers: bool) -> Any:
    return relay.consumer_dead_letters if of_consumers else relay.dead_letters


def _fields(letter: OutboxRecord | ConsumerDeadLetter, payload: bool = False) -> dict[str, Any]:
    if isinstance(letter, OutboxRecord):
        return record_fields(letter, payload=payload)
    fields = {field.name: getattr(letter, field.name) for field in dataclasses.fields(letter)}
    entry = fields.pop("fields")
    if payload:
        fields["fields"] = {name: value.decode(errors="backslashreplace") for name, value in entry.items()}
    return fields


def _row(letter: OutboxRecord | ConsumerDeadLetter) -> tuple[object, ...]:
    row = (
        letter.id,
        letter.event_id,
        letter.event_type,
        letter.channel,
        letter.sequence,
        letter.retry_count if isinstance(letter, OutboxRecord) else letter.deliveries,
        format_time(letter.due_at if isinstance(letter, OutboxRecord) else letter.updated_at),
        letter.last_error,
    )
    return row if isinstance(letter, OutboxRecord) else (letter.consumer, *row)


def _payload_text(letter: OutboxRecord | ConsumerDeadLetter) -> str | None:
    data = letter.payload if isinstance(letter, OutboxRecord) else letter.fields.get("data")
    return None if data is None else data.decode(errors="backslashreplace")


def _text(value: object) -> object:
    if isinstance(value, datetime):
        return format_time(value)
    return orjson.dumps(value).decode() if isinstance(value, dict | list | orjson.Fragment) else value


def _audit_row(entry: AuditEntry) -> tuple[object, ...]:
    detail = {name: value for name, value in entry.detail.items() if value is not None}
    event_ids = detail.pop("event_ids", None)
    ids = detail.pop("ids", None) or event_ids or []
    is_of_outbox = entry.action in ("replay", "discard")
    if is_of_outbox and event_ids:
        # "ids" lists every selected row, whereas "event_ids" lists only the events that actually changed.
        ids = event_ids
    what = f"{ids[0]} and {len(ids) - 1} more" if len(ids) > 1 else str(ids[0]) if ids else ""
    if detail.get("pending") and entry.affected < len(ids):
        what += f" selected, {len(ids) - entry.affected} of them skipped"
    # Scripts may parse the JSON in piped output.
    filters = detail.pop("filter", None) if sys.stdout.isatty() else None
    if detail:
        what = f"{orjson.dumps(detail).decode()} {what}".strip()
    if filters is not None:
        scope = f"all ({describe_filter(filters)})" if filters else "all"
        what = f"{scope}: {what}"
    return format_time(entry.at), entry.actor, entry.action, entry.affected, what
