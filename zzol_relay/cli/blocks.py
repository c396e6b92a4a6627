"""``zzol-relay blocks``."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Annotated

import typer

from zzol_relay.app.internals import process_of
from zzol_relay.cli.context import Json, open_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.filters import Limit
from zzol_relay.cli.output import print_json, print_note, print_table
from zzol_relay.cli.pause import Actor
from zzol_relay.hub.wire.codes import RefusedError
from zzol_relay.operations.blocks import Blocks
from zzol_relay.operations.formatting import parse_duration

app = typer.Typer(help="List, add and lift blocks (bans) of users.", no_args_is_help=True)

User = Annotated[str, typer.Argument(metavar="USER", show_default=False, help="The user ID, exactly as in tokens.")]
Channel = Annotated[str | None, typer.Option(metavar="ROOM:ABCD", help="The block's channel. Default: everywhere.")]


@app.command("list")
def list_blocks(
    context: typer.Context,
    user: Annotated[str | None, typer.Option(metavar="ID", help="Show only this user's blocks.")] = None,
    limit: Limit = 50,
    skip: Annotated[int, typer.Option(min=0, max=10**9, help="Leave out this many of the newest blocks.")] = 0,
    json: Json = False,
) -> None:
    """List the active blocks, newest first."""
    with _blocks(context) as blocks:
        total, found = blocks.page(user, skip, limit)
    if json:
        print_json(found)
    else:
        rows = [(each.user, each.channel, _utc(each.since), _utc(each.until)) for each in found]
        print_table(("User", "Channel", "Since", "Until"), rows)
    if skip + len(found) < total:
        print_note(f"there are {total:,} blocks; for the next ones, add --skip {skip + len(found)}")


@app.command("add")
def add(
    context: typer.Context,
    user: User,
    channel: Channel = None,
    duration: Annotated[
        float | None,
        typer.Option(
            "--for", parser=parse_duration, metavar="DURATION", help="How long (15m, 7d). Default: until it is lifted."
        ),
    ] = None,
    by: Actor = None,
) -> None:
    """Block a user. Hubs remove the user within about a second. A longer block for the same channel stays."""
    with _blocks(context) as blocks:
        longer = blocks.add(user, channel, None if duration is None else time.time() + duration, actor=by)
    if longer is None:
        print("blocked")
    else:
        end = f"until {_utc(longer.until)}" if longer.until else "permanently"
        print(f"already blocked {end}, and that longer block stays; to shorten it, lift it first")


@app.command("lift")
def lift(context: typer.Context, user: User, channel: Channel = None, by: Actor = None) -> None:
    """Lift a block. The exit code is 1 if there is no such block."""
    with _blocks(context) as blocks:
        was_blocked = blocks.lift(user, channel, actor=by)
        if was_blocked and (remaining := blocks.remaining(user, channel)):
            print_note(remaining)
    print("lifted" if was_blocked else "there is no such block")
    if not was_blocked:
        raise typer.Exit(Exit.FAILED)


@contextmanager
def _blocks(context: typer.Context) -> Iterator[Blocks]:
    with open_relay(options_of(context)) as relay:
        try:
            yield process_of(relay).tools.blocks
        except ValueError as error:
            raise typer.BadParameter(str(error)) from None
        except RefusedError as error:
            print_note(str(error))
            raise typer.Exit(Exit.FAILED) from None


def _utc(moment: datetime | None) -> str | None:
    return None if moment is None else f"{moment:%Y-%m-%dT%H:%M:%SZ}"
