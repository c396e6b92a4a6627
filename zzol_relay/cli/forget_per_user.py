"""``zzol-relay forget-per-user``.

A ``per_user`` rule names a payload field that holds private data for several users. The hub (the WebSocket gateway)
sends each user only their own part of that field.
"""

from __future__ import annotations

from typing import Annotated

import typer

from zzol_relay.app.internals import process_of
from zzol_relay.base.effective_settings.sql import SettingsStore
from zzol_relay.cli.context import open_relay, options_of
from zzol_relay.cli.failures import Exit
from zzol_relay.cli.pause import Actor
from zzol_relay.dead_letters.api import process_user


def forget_per_user(
    context: typer.Context,
    stream: Annotated[str, typer.Argument(metavar="STREAM", show_default=False, help="The name of the stream.")],
    by: Actor = None,
) -> None:
    """Forget the unused names of a stream's per_user field.

    A name is unused if no running process declares it. Hubs then stop filtering these fields, so wait until clients
    can't fetch their events anymore. The exit code is 1 if no name is stored, or if all are in use.
    """
    with open_relay(options_of(context)) as relay:
        store = SettingsStore(process_of(relay).database, relay.settings)
        fields = store.forget_per_user(stream, by or process_user())
    if not fields:
        print(f"the stream {stream} has no stored rule per_user")
        raise typer.Exit(Exit.FAILED)
    for field in fields:
        print(f'forgot the rule per_user = "{field}" of the stream {stream}')
