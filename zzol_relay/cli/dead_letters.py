"""``zzol-relay dead-letters``: list, show, replay and discard dead letters, and show the audit log."""

from __future__ import annotations

import dataclasses
import enum
import sys
import uuid
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any

import orjson
import typer

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.plurals import quantity
from zzol_relay.cli.context import Json, Yes, confirm, open_relay, options_of
from zzol_relay.cli.dead_letter_hints import (
    advisor_of,
    explain_action,
    offer_older,
    report_exhausted,
    report_overtaken,
    suggest_other_consumers,
    warn_of_outbox_numbers,
)
from zzol_relay.cli.dead_letter_kinds import Consumers, Kinds, Outbox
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
from zzol_relay.cli.jobs import Wait, act, name_filter, name_letters, report
from zzol_relay.cli.output import (
    MAX_GROUPS,
    print_groups,
    print_json,
    print_note,
    print_pairs,
    print_table,
    record_fields,
)
from zzol_relay.cli.pending_replays import Pending, WithoutPending, discard_pending, stop_pending, suggest_pending
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.dead_letters.audit_log import read_log
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.job import Action, Job, describe_letters
from zzol_relay.dead_letters.sql.failure_list import freeze
from zzol_relay.dead_letters.sql.resolved_list import LettersByStatus
from zzol_relay.operations.advice import Attempts, Which
from zzol_relay.operations.filter_words import describe_filter
from zzol_relay.operations.find import unquote_id
from zzol_relay.operations.formatting import format_time, parse_time
from zzol_relay.outbox.records import OutboxRecord

_ID = "An event ID, or the number (from 'list') of a consumer dead letter."

app = typer.Typer(
    help="List, replay and discard dead letters.\n\n"
    "Dead letters are events that could not be published, or that a consumer could not handle."
    " Identify one by its event ID. If several consumers have failed on an event, use the number from 'list'.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


def _parse_id(text: str) -> uuid.UUID | int:
    try:
        return int(text) if text.isdecimal() and len(text) < 20 else uuid.UUID(unquote_id(text))
    except ValueError:
        raise typer.BadParameter(f"{text!r} is neither an event id nor a number") from None


class _Resolution(enum.StrEnum):
    QUEUED = "queued"
    REPLAYED = "replayed"
    DISCARDED = "discarded"
    COMPENSATED = "compensated"
    ALL = "all"


_STATUSES = {
    None: ("DEAD_LETTER",),
    _Resolution.QUEUED: ("PENDING",),
    _Resolution.REPLAYED: ("PENDING", "DONE"),
    _Resolution.DISCARDED: ("DISCARDED",),
    _Resolution.COMPENSATED: ("COMPENSATED",),
    _Resolution.ALL: ("DEAD_LETTER", "PENDING", "DONE", "DISCARDED", "COMPENSATED"),
}

OutOfOrder = Annotated[
    bool,
    typer.Option(
        "--out-of-order",
        help="Apply the consumer dead letters that later events have overtaken, which can overwrite newer data."
        " Not available for discard.",
    ),
]
WithOlder = Annotated[
    bool,
    typer.Option(
        "--with-older",
        help="Also replay the older dead letters that would hold back the selected ones. Not available for discard.",
    ),
]
WithStatus = Annotated[
    _Resolution | None,
    typer.Option(
        metavar="STATUS",
        help="Select consumer dead letters by status: 'queued', 'replayed', 'discarded', 'compensated' or 'all'."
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
    outbox: Outbox = False,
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

    The outbox's dead letters come first, and then each consumer's. Within each of these, the oldest is first.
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
    looks_back = bool(status or since or until)
    kinds = Kinds.of(outbox=outbox, consumers=consumers or looks_back, consumer=consumer)
    if after and kinds.are_both:
        raise typer.BadParameter("--after needs --outbox, --consumer or --consumers")
    if since and until and since >= until:
        raise typer.BadParameter("--since must be earlier than --until")
    with open_relay(options_of(context)) as relay:
        lists = kinds.lists(relay)
        if looks_back:
            database = process_of(relay).database
            lists = [LettersByStatus(database, relay.settings, _STATUSES[status], since=since, until=until)]
        # The hint is about open dead letters.
        if not json and status is None:
            suggest_other_consumers(relay, consumer)
        if count:
            print(sum(letters.count(row_filter) for letters in lists))
            return
        found = [letter for letters in lists for letter in letters.list(row_filter, limit=limit + 1, after=after)]
        attempts = advisor_of(relay).attempts([each for each in found if isinstance(each, ConsumerDeadLetter)])
    if len(found) > limit:
        _suggest_next_page(found, limit, kinds)
        del found[limit:]
    if json:
        print_json([_fields(letter, payload) for letter in found])
        return
    columns = ["No", "Event id", "Type", "Channel", "Sequence", "Attempts", "Since", "Error"]
    rows = [_row(letter, kinds, attempts) for letter in found]
    if looks_back:
        columns += ["Status", "First failed"]
        rows = [(*row, each.status, format_time(each.created_at)) for row, each in zip(rows, found, strict=True)]
    if payload:
        columns.append("Payload")
        rows = [(*row, _payload_text(each)) for row, each in zip(rows, found, strict=True)]
    print_table(("Consumer", *columns) if kinds.consumers else columns, rows)


@app.command()
def errors(
    context: typer.Context,
    outbox: Outbox = False,
    consumers: Consumers = False,
    consumer: OfConsumer = None,
    json: Json = False,
) -> None:
    """Group dead letters by error. Pass a group's number to other commands with --group."""
    kinds = Kinds.of(outbox=outbox, consumers=consumers, consumer=consumer)
    with open_relay(options_of(context)) as relay:
        if not json:
            suggest_other_consumers(relay, consumer)
        lists = kinds.lists(relay)
        row_filter = DeadLetterFilter(consumer=consumer)
        groups = [group for letters in lists for group in letters.groups(row_filter, limit=MAX_GROUPS + 1)]
        groups.sort(key=lambda group: -group.count)
        print_groups(groups, json, count_all=lambda: sum(letters.count(row_filter) for letters in lists))


@app.command()
def show(
    context: typer.Context,
    id: Annotated[Any, typer.Argument(metavar="ID", parser=_parse_id, show_default=False, help=_ID)],
    outbox: Outbox = False,
    consumer: OfConsumer = None,
    payload: Payload = False,
    json: Json = False,
) -> None:
    """Show one dead letter, and how many events wait behind it.

    Because the payload may contain personal data, it is printed only with --payload, and payload values in the error
    message are replaced with <data>. To see where a consumer's handler failed, run "zzol-relay find EVENT_ID".
    """
    kinds = Kinds.of(outbox=outbox, consumers=False, consumer=consumer, ids=[id])
    with open_relay(options_of(context)) as relay:
        [(letters, [id])] = kinds.resolve(relay, [id])
        letter = letters.show(id)
        fields = _fields(letter, payload)
        if letters is relay.dead_letters:
            fields["waiting_behind"] = relay.events.waiting_behind(id)
        elif not json:
            advice = advisor_of(relay).advise(letter)
            for note in (advice.next_step, *advice.notes):
                print_note(note)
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
    outbox: Outbox = False,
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
    with_older: WithOlder = False,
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
    if ids and row_filter.given().keys() - {"consumer"}:
        raise typer.BadParameter("filters need --all. With ids, leave out the filters")
    action: Action = "replay" if context.info_name == "replay" else "discard"
    if wait is not None and action == "discard":
        raise typer.BadParameter("a discard has no result to wait for; leave out --wait")
    if out_of_order and (action == "discard" or outbox):
        raise typer.BadParameter("--out-of-order applies only to a replay of consumer dead letters")
    if with_older and action == "discard":
        raise typer.BadParameter("--with-older applies only to a replay")
    if pending and (outbox or (every and not consumers and consumer is None)):
        raise typer.BadParameter(
            "--pending needs --consumers, --consumer or ids. It doesn't apply to replayed outbox events,"
            " which may already be in Redis; if one keeps failing, use 'zzol-relay retries discard'"
        )
    consumers = consumers or pending or (out_of_order and not every)
    kinds = Kinds.of(outbox=outbox, consumers=consumers, consumer=consumer, ids=ids)
    with open_relay(options_of(context)) as relay:
        chosen = kinds.resolve(relay, ids, Status.PENDING if pending else Status.DEAD_LETTER)
        numbers = [id for _, some in chosen for id in some if isinstance(id, int)]
        if pending:
            discard_pending(relay, numbers, row_filter, yes=yes)
            return
        if every and kinds.are_both:
            _refuse_both_kinds(relay, action, row_filter)
        if every:
            suggest_other_consumers(relay, consumer)
        else:
            warn_of_outbox_numbers(relay, [id for id in ids if isinstance(id, int)])
        seen_at = relay.consumer_dead_letters.store.now()
        selections = [(kinds.lists(relay)[0], row_filter)] if every else chosen
        options = {"yes": yes, "with_older": with_older, "out_of_order": out_of_order}
        plans = [_plan(relay, letters, action, which, **options) for letters, which in selections]
        if not every:
            jobs = _move_selected(plans, action, yes=yes)
        elif isinstance(plans[0].which, DeadLetterFilter):
            jobs = [_move_matching(plans[0], action, row_filter, yes=yes)]
        else:
            total = len(plans[0].which)
            confirm(_question(action, total, f"{name_filter(row_filter)}, including the older ones"), yes)
            jobs = [plans[0].run(action, expected=total, seen_at=seen_at)]
        moved = report(relay, jobs, wait)
        if action == "discard" and not moved and (numbers or (every and kinds.consumers)):
            suggest_pending(relay, numbers, row_filter)
    if not moved:
        raise typer.Exit(Exit.FAILED)


@app.command()
def stop(
    context: typer.Context,
    ids: Annotated[
        list[Any] | None, typer.Argument(metavar="ID", parser=_parse_id, show_default=False, help=_ID)
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="Select all queued replays that match the filters.")] = False,
    consumer: OfConsumer = None,
    channel: OfChannel = None,
    type: OfType = None,
    error: WithError = None,
) -> None:
    """Stop replays that are waiting for their consumer. They become dead letters again."""
    refuse_empty_consumer(consumer)
    row_filter = DeadLetterFilter(consumer=consumer, channel=channel, type=type, error=error)
    if every == bool(ids) or (ids and row_filter.given().keys() - {"consumer"}):
        raise typer.BadParameter("give either ids, or --all with any filters")
    kinds = Kinds.of(outbox=False, consumers=True, consumer=consumer, ids=ids or ())
    with open_relay(options_of(context)) as relay:
        numbers = [id for _, some in kinds.resolve(relay, ids or (), Status.PENDING) for id in some]
        stop_pending(relay, numbers or row_filter)


@dataclasses.dataclass(slots=True)
class _Plan:
    """An action on one list, as it was explained to the operator."""

    letters: Any
    which: Which
    out_of_order: Sequence[int] = ()
    detail: dict[str, Any] = dataclasses.field(default_factory=dict)

    def run(self, action: Action, **request: Any) -> Job:
        return act(self.letters, action, self.which, out_of_order=self.out_of_order, detail=self.detail, **request)


def _plan(
    relay: Relay, letters: Any, action: Action, which: Which, *, yes: bool, with_older: bool, out_of_order: bool
) -> _Plan:
    outlook = explain_action(relay, letters.store, action, which)
    report_overtaken(outlook, of_consumers=letters is relay.consumer_dead_letters, out_of_order=out_of_order)
    plan = _Plan(letters, which, outlook.overtaken if out_of_order else ())
    if offer_older(outlook, with_older=with_older, yes=yes):
        plan.which, plan.detail = advisor_of(relay).add_older(letters.store, which, None)
    return plan


def _refuse_both_kinds(relay: Relay, action: Action, row_filter: DeadLetterFilter) -> None:
    print(f"outbox {relay.dead_letters.count(row_filter)}")
    print(f"consumers {relay.consumer_dead_letters.count(row_filter)}", flush=True)
    raise typer.BadParameter(f"say which dead letters to {action}: add --outbox, --consumer NAME or --consumers")


def _move_matching(plan: _Plan, action: Action, row_filter: DeadLetterFilter, *, yes: bool) -> Job:
    letters = plan.letters
    scope = name_filter(row_filter)
    if not yes:
        # Exclude events that fail or become old enough while the prompt is open: nobody has confirmed those.
        row_filter = freeze(row_filter, letters.store.now())
    total = letters.count(row_filter)
    exhausted = letters.store.exhausted(row_filter) if action == "replay" and total else []
    report_exhausted(exhausted)
    if total:
        confirm(_question(action, total, scope), yes)
    expected = None if yes else total - len(exhausted)
    plan.which = row_filter
    return plan.run(action, expected=expected, estimate=total)


def _move_selected(plans: Sequence[Any], action: Action, *, yes: bool) -> list[Job]:
    seen_at = None
    if action == "discard" and not yes:
        seen_at = plans[0].letters.store.now()
        found = [letter for plan in plans for letter in plan.letters.store.find(plan.which).values()]
        confirm(name_letters(found) + _question(action, sum(len(plan.which) for plan in plans)), yes)
    return [plan.run(action, expected=len(plan.which), seen_at=seen_at) for plan in plans]


def _question(action: Action, number: int, scope: str = "") -> str:
    return f"{'Replay' if action == 'replay' else 'Permanently discard'} {quantity(number, 'dead letter')}{scope}?"


def _suggest_next_page(found: list[Any], limit: int, kinds: Kinds) -> None:
    last = found[limit - 1]
    options = f"--after {last.id}"
    if kinds.are_both:
        options = f"--outbox {options}" if isinstance(last, OutboxRecord) else f"--consumers {options}"
    hides_consumers = isinstance(last, OutboxRecord) and not isinstance(found[-1], OutboxRecord)
    others = " Add --consumers to see the consumers' dead letters." if hides_consumers else ""
    print_note(f"more dead letters match. Add {options} for the next page, or --count.{others}")


@app.command()
def audit(
    context: typer.Context,
    limit: Limit = 100,
    actor: Annotated[
        str, typer.Option(metavar="NAME", show_default=False, help="Filter by part of the operator's name.")
    ] = "",
    json: Json = False,
) -> None:
    """Show the audit log, newest first. It lists who replayed, discarded, paused or republished what."""
    with open_relay(options_of(context)) as relay:
        log = process_of(relay).tools.audit
        # The table has a row for each job, but scripts get the entry of each batch.
        found, more = (
            (log.page(limit=limit + 1, actor=actor), None) if json else read_log(log, limit=limit, actor=actor)
        )
    if more or len(found) > limit:
        del found[limit:]
        print_note(f"these are the newest {limit:,} audit entries. Raise --limit to see older ones.")
    if json:
        print_json(found)
    else:
        print_table(("At", "Who", "Action", "Rows", "What"), [_audit_row(entry) for entry in found])


def _fields(letter: OutboxRecord | ConsumerDeadLetter, payload: bool = False) -> dict[str, Any]:
    if isinstance(letter, OutboxRecord):
        return record_fields(letter, payload=payload)
    fields = {field.name: getattr(letter, field.name) for field in dataclasses.fields(letter)}
    entry = fields.pop("fields")
    if payload:
        fields["fields"] = {name: value.decode(errors="backslashreplace") for name, value in entry.items()}
    return fields


def _row(letter: OutboxRecord | ConsumerDeadLetter, kinds: Kinds, tried: Mapping[int, Attempts]) -> tuple[object, ...]:
    attempts = Attempts.in_outbox(letter) if isinstance(letter, OutboxRecord) else tried[letter.id]
    mark = "(held back) " if attempts.is_held else ""
    if getattr(letter, "overtaken", False):
        mark = "(overtaken) "
    row = (
        # As an argument, the number of an outbox row would select a consumer's dead letter.
        None if kinds.are_both and isinstance(letter, OutboxRecord) else letter.id,
        letter.event_id,
        letter.event_type,
        letter.channel,
        letter.sequence,
        attempts.number,
        format_time(attempts.last_at),
        f"{mark}{letter.last_error}" if mark else letter.last_error,
    )
    return (getattr(letter, "consumer", "(outbox)"), *row) if kinds.consumers else row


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
    selected = detail.pop("ids", None) or []
    # "ids" lists every selected row, whereas "event_ids" lists only the events that actually changed.
    ids = event_ids or selected
    what = f"{ids[0]} and {len(ids) - 1} more" if len(ids) > 1 else str(ids[0]) if ids else ""
    if groups := detail.pop("letters", None):
        channel = detail.pop("channel", "")
        what += f" ({'first ' if entry.affected > 1 else ''}in {channel}): {', '.join(map(describe_letters, groups))}"
    if skipped := detail.pop("skipped", 0):
        what += f"; {skipped:,} skipped" if what else f"{skipped:,} skipped"
    # --json has the job's ID.
    detail.pop("job", None)
    # Scripts may parse the JSON in piped output.
    filters = detail.pop("filter", None) if sys.stdout.isatty() else None
    if detail:
        what = f"{orjson.dumps(detail).decode()} {what}".strip()
    if filters is not None:
        scope = f"all ({describe_filter(filters)})" if filters else "all"
        what = f"{scope}: {what}"
    return format_time(entry.at), entry.actor, entry.action, entry.affected, what
