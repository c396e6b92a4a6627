"""``zzol-relay pause`` and ``resume``."""

from __future__ import annotations

import sys
from typing import Annotated, NoReturn

import typer

from zzol_relay.base.deployment.pauses import Pause, PauseKind
from zzol_relay.cli.context import open_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.dead_letters.api import process_user
from zzol_relay.operations.formatting import format_time
from zzol_relay.operations.pauses import is_same_request

Kind = Annotated[
    PauseKind, typer.Argument(metavar="consumer|stream|all", show_default=False, help="What the pause applies to.")
]
Name = Annotated[str, typer.Argument(metavar="[NAME]", show_default=False, help="The name of the consumer or stream.")]
Actor = Annotated[str | None, typer.Option("--by", metavar="NAME", help="Name for the audit log. Default: your login.")]


def pause(
    context: typer.Context,
    kind: Kind,
    reason: Annotated[str, typer.Option(help="Shown to all operators until you resume.", show_default=False)],
    name: Name = "",
    by: Actor = None,
    force: Annotated[
        bool, typer.Option("--force", help="Pause even if no running process declares this name.")
    ] = False,
) -> None:
    """Pause a consumer, a stream's publishing, or everything.

    The pause takes effect in all processes within about a second. Recorded events wait until you resume, so none are
    lost. Direct events published to a paused stream are rejected.

    If someone else has already paused it, or for another reason, that pause stays and the exit code is 1.
    """
    actor = by or process_user()
    with open_relay(options_of(context)) as relay:
        if relay.pauses.pause(kind, name, reason=reason, actor=actor, force=force):
            print("paused")
            return
        first = relay.pauses.get(kind, name)
    if not is_same_request(first, actor, reason):
        _refuse("your pause was not stored", first)
    print("paused already")


def resume(
    context: typer.Context,
    kind: Kind,
    name: Name = "",
    by: Actor = None,
    reason: Annotated[str | None, typer.Option(help="Lift the pause only if it has this reason.")] = None,
) -> None:
    """Resume a consumer, a stream, or everything. The exit code is 1 if there is no such pause.

    At a terminal, the command asks before it lifts someone else's pause. In a script, name the pause with --reason.
    """
    actor = by or process_user()
    with open_relay(options_of(context)) as relay:
        meant = relay.pauses.get(kind, name)
        if meant is None:
            print("there is no such pause")
            raise typer.Exit(Exit.FAILED)
        if reason is not None and reason.strip() != meant.reason:
            _refuse("nothing was resumed, because the pause has another reason", meant)
        if reason is None and meant.actor != actor and sys.stdin.isatty():
            typer.confirm(f"{meant}. Lift this pause?", abort=True)
        if not relay.pauses.resume(kind, name, actor=actor, since=meant.since):
            _refuse("nothing was resumed, because someone else has lifted that pause", relay.pauses.get(kind, name))
    print("resumed")


def _refuse(problem: str, current: Pause | None) -> NoReturn:
    state = f"{current} (since {format_time(current.since)})" if current else "It is not paused now"
    typer.echo(f"zzol-relay: {problem}. {state}.", err=True)
    raise typer.Exit(Exit.FAILED)
