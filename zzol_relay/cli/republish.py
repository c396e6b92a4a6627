"""``zzol-relay republish`` and ``dismiss-loss``, for events that Redis has lost."""

from __future__ import annotations

import dataclasses
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from zzol_relay.app.internals import process_of
from zzol_relay.base.events.event import validate_name
from zzol_relay.base.plurals import quantity
from zzol_relay.cli.context import Json, Yes, confirm, open_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.output import print_json, print_note, print_pairs, progress
from zzol_relay.operations.formatting import format_duration, parse_time

_WHEN = "A UTC time such as 2026-01-31T08:15, or 2h for two hours ago."


def republish(
    context: typer.Context,
    since: Annotated[
        datetime,
        typer.Option(parser=parse_time, metavar="WHEN", help=f"Select events published since this time. {_WHEN}"),
    ],
    until: Annotated[
        datetime | None,
        typer.Option(parser=parse_time, metavar="WHEN", help="Select events published before this time. Default: now."),
    ] = None,
    stream: Annotated[str | None, typer.Option(help="Filter by stream.")] = None,
    include_trimmed: Annotated[
        bool, typer.Option("--include-trimmed", help="Include events that Redis has trimmed because of their age.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the events that would be sent.")] = False,
    yes: Yes = False,
    json: Json = False,
) -> None:
    """Republish lost events that no worker could repair.

    You only need this command if "zzol-relay status" recommends it. It counts the events that are missing from Redis,
    asks for confirmation, and sends only those events, so it is safe to run again after a failure.

    Republished events arrive after newer events on the same channel. Consumers and projections skip events that they
    have already handled. Subscriptions and clients of non-durable streams receive them again.
    A consumer's open dead letter doesn't count as handled, so its handler runs again.

    The exit code is 1 if Redis rejects any events.
    """
    if stream is not None:
        validate_name("--stream", stream)
    if until is not None and since > until:
        print_note("--since is later than --until, so no event can match")
    if since > datetime.now(UTC):
        print_note("--since is in the future. A time without an offset is read as UTC")
    window: dict[str, Any] = {"stream": stream, "include_trimmed": include_trimmed}
    with open_relay(options_of(context)) as relay:
        if not yes:
            # Exclude events that are published while the prompt is open: the user hasn't confirmed those.
            now = process_of(relay).database.now().replace(tzinfo=UTC)
            until = min(until or now, now)
        with progress("examined", None) as show:
            found = relay.republish(since, until, dry_run=True, progress=lambda so_far: show(so_far.examined), **window)
        if not json:
            _print(found, "examined", "absent", "trimmed", "unknown")
        if not dry_run:
            if found.absent:
                confirm(f"Send {quantity(found.absent, 'event')} again?", yes)
            # Republish even if nothing is missing, because a successful run clears the reported data loss.
            with progress("restored", found.absent) as show:
                found = relay.republish(
                    since, until, progress=lambda so_far: show(so_far.restored + so_far.remembered), **window
                )
            if found.absent and not json:
                _print(found, "restored", "remembered", "failed")
            if found.remembered and include_trimmed:
                print_note(
                    f"Redis ignored {quantity(found.remembered, 'event')} that it had already received within the last"
                    f" {format_duration(relay.settings.dedup_window)} (dedup_window). Unless an earlier run did the"
                    " resending, run this command again after that time"
                )
    if json:
        print_json({"dry_run": dry_run, **dataclasses.asdict(found)})
    if found.failed:
        print_note(
            f"Redis rejected {quantity(found.failed, 'event')}, so any reported data loss remains open."
            " Fix the errors in the log, and try again"
        )
        raise typer.Exit(Exit.FAILED)


def dismiss_loss(context: typer.Context, yes: Yes = False) -> None:
    """Stop reporting events that Redis has lost.

    This doesn't resend the events; use republish for that. The exit code is 1 if there is no loss to dismiss.
    """
    with open_relay(options_of(context)) as relay:
        loss = relay.republish.loss()
        if loss is None:
            print("no loss is reported")
            raise typer.Exit(Exit.FAILED)
        shards = quantity(len(loss.stream_keys), "shard")
        print(f"Redis lost events in {shards}. The loss was detected {format_duration(loss.age)} ago.")
        confirm("Dismiss this loss?", yes)
        print(f"dismissed, of {relay.republish.dismiss(loss.found_at.replace(tzinfo=UTC))} shard(s)")


def _print(found: object, *names: str) -> None:
    print_pairs([(name.capitalize(), getattr(found, name)) for name in names])
