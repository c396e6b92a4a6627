"""``zzol-relay retries``: list, immediately retry or discard failed events that are awaiting another attempt."""

from __future__ import annotations

import dataclasses
from typing import Annotated

import typer

from zzol_relay.base.plurals import quantity
from zzol_relay.cli.context import Json, Yes, confirm, open_relay, options_of
from zzol_relay.cli.dead_letter_hints import explain_action
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.filters import InGroup, Limit, OfChannel, OfConsumer, OfType, WithError, refuse_empty_consumer
from zzol_relay.cli.jobs import Wait, act, name_filter, name_letters, report, report_rate_queues
from zzol_relay.cli.output import MAX_GROUPS, print_groups, print_json, print_note, print_table
from zzol_relay.dead_letters.filters import DeadLetterFilter
from zzol_relay.dead_letters.sql.failure_list import freeze
from zzol_relay.operations.formatting import format_relative

_DISCARD_HELP = (
    "Discard events permanently. Asks for confirmation.\n\n"
    "--all skips events that are waiting for a newer release, or for an outage or a pause to end."
)

app = typer.Typer(
    help="List, retry and discard events that are failing.\n\n"
    "The poller or a consumer will retry these events automatically. NO is a row number from 'list'."
    " 'zzol-relay find EVENT_ID' shows the traceback and each attempt.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@app.command("list")
def list_(
    context: typer.Context,
    consumer: OfConsumer = None,
    channel: OfChannel = None,
    type: OfType = None,
    error: WithError = None,
    group: InGroup = None,
    limit: Limit = 100,
    json: Json = False,
) -> None:
    """List retries, with their last error and next attempt."""
    row_filter = DeadLetterFilter(consumer=consumer, channel=channel, type=type, error=error, group=group)
    with open_relay(options_of(context)) as relay:
        found = relay.retries.list(row_filter, limit=limit + 1)
        report_rate_queues(relay, {each.consumer for each in found if each.consumer})
    if len(found) > limit:
        del found[limit:]
        print_note(f"more than {limit:,} retries match. Raise --limit, or run 'zzol-relay retries errors'.")
    if json:
        print_json(found)
        return
    print_table(
        ("No", "Consumer", "Event id", "Type", "Channel", "Attempts", "Next", "Error", "Where"),
        [
            (each.id, each.consumer or "(publishing)", each.event_id, each.event_type, each.channel, each.attempts,
             "running now" if each.is_running else format_relative(each.next_at), each.last_error,
             each.location or None)
            for each in found
        ],
    )  # fmt: skip


@app.command()
def errors(context: typer.Context, consumer: OfConsumer = None, json: Json = False) -> None:
    """Group retries by error. Pass a group's number to other commands with --group."""
    with open_relay(options_of(context)) as relay:
        row_filter = DeadLetterFilter(consumer=consumer)
        groups = relay.retries.groups(row_filter, limit=MAX_GROUPS + 1)
        print_groups(groups, json, count_all=lambda: relay.retries.count(row_filter))


@app.command("now", help="Retry now, skipping the backoff. This counts as an attempt.")
@app.command("discard", help=_DISCARD_HELP)
def move(
    context: typer.Context,
    ids: Annotated[
        list[int] | None, typer.Argument(metavar="NO", show_default=False, help="Row numbers from 'list'.")
    ] = None,
    every: Annotated[bool, typer.Option("--all", help="Select all events that match the filters.")] = False,
    consumer: OfConsumer = None,
    channel: OfChannel = None,
    type: OfType = None,
    error: WithError = None,
    group: InGroup = None,
    yes: Yes = False,
    wait: Wait = None,
) -> None:
    """Retry or discard events, selected by row number or by filter."""
    if context.info_name == "discard":
        refuse_empty_consumer(consumer)
    row_filter = DeadLetterFilter(consumer=consumer, channel=channel, type=type, error=error, group=group)
    if every == bool(ids) or (ids and row_filter.given()):
        raise typer.BadParameter("give either numbers, or --all with any filters")
    if wait is not None and context.info_name == "discard":
        raise typer.BadParameter("a discard has no result to wait for; leave out --wait")
    with open_relay(options_of(context)) as relay:
        if context.info_name == "now":
            explain_action(relay, relay.retries.store, "retry", ids or row_filter)
            job = act(relay.retries, "retry", ids or row_filter, expected=len(set(ids)) if ids else None)
            moved = report(relay, [job], wait)
        else:
            # Exclude events that start failing while the prompt is open: the user hasn't confirmed those.
            store = relay.retries.store
            scope = name_filter(row_filter)
            row_filter = freeze(row_filter, store.now())
            spared = 0 if ids else store.count_spared(row_filter)
            rows = ids or store.movable_rows("discard", row_filter)
            row_filter = dataclasses.replace(row_filter, only_rows=frozenset(rows))
            total = len(set(rows))
            causes = store.cause_codes(rows)
            if total:
                explain_action(relay, store, "discard", list(rows))
                named = name_letters(store.by_row_numbers(ids or []))
                confirm(f"{named}Permanently discard {quantity(total, 'event')}{scope}?", yes)
            changed = store.with_other_cause(causes)
            moved = report(relay, [act(relay.retries, "discard", ids or row_filter, expected=total, changed=changed)])
            if spared:
                print_note(
                    f"skipped {quantity(spared, 'event')} waiting for a newer release, or for an outage or a pause to"
                    " end. To discard such events, give their row numbers."
                )
    if not moved:
        raise typer.Exit(Exit.FAILED)
