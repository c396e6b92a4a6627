"""``zzol-relay recurring``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from zzol_relay.app.internals import process_of
from zzol_relay.cli.context import Json, open_relay, options_of
from zzol_relay.cli.output import print_json, print_table
from zzol_relay.cli.pause import Actor
from zzol_relay.dead_letters.api import process_user

if TYPE_CHECKING:
    from zzol_relay.operations.recurring import ListedSchedule

app = typer.Typer(help="List and retire recurring events.", no_args_is_help=True, rich_markup_mode=None)


@app.command("list")
def list_schedules(context: typer.Context, json: Json = False) -> None:
    """List the recurring events, with their times in UTC."""
    with open_relay(options_of(context)) as relay:
        rows = [_row(each) for each in process_of(relay).tools.recurring.list()]
    if json:
        print_json(rows)
    elif rows:
        print_table(list(rows[0]), [list(row.values()) for row in rows])
    else:
        print("there are no recurring events")


@app.command()
def retire(
    context: typer.Context,
    channel: Annotated[str, typer.Argument(metavar="CHANNEL", show_default=False, help="The schedule's channel.")],
    type: Annotated[str, typer.Argument(metavar="TYPE", show_default=False, help="The schedule's event type.")],
    by: Actor = None,
) -> None:
    """Forget a recurring event that you have removed.

    This ends the warning that no process declares it. If it is declared again, it starts with its next occurrence. The
    exit code is 1 if there is no such schedule, or if a running process still declares it.
    """
    with open_relay(options_of(context)) as relay:
        process_of(relay).tools.recurring.retire(channel, type, by or process_user())
    print(f"retired the recurring event {channel} {type}")


def _row(schedule: ListedSchedule) -> dict[str, object]:
    definition = schedule.definition
    return {
        "channel": definition.channel,
        "type": definition.type,
        "cron": definition.cron,
        "timezone": definition.timezone,
        "last": schedule.stored.last,
        "missed": schedule.was_last_missed,
        "next": schedule.next,
        "declared": schedule.is_declared,
    }
