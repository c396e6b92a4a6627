"""``zzol-relay reshard``."""

from __future__ import annotations

import functools
from typing import Annotated

import typer

from zzol_relay.cli.context import open_relay, options_of
from zzol_relay.cli.pause import Actor
from zzol_relay.cli.worker_settings import with_worker_settings


def reshard(
    context: typer.Context,
    stream: Annotated[str, typer.Argument(metavar="STREAM", show_default=False, help="The name of the stream.")],
    shards: Annotated[int, typer.Argument(metavar="SHARDS", show_default=False, help="The new number of shards.")],
    timeout: Annotated[float, typer.Option(metavar="SECONDS", help="Timeout for readers to catch up.")] = 60.0,
    by: Actor = None,
) -> None:
    """Change a stream's shard count while the application runs.

    The stream is paused until its readers have handled all events. During the pause, recorded events wait and direct
    events are rejected. Redis needs enough memory for a second copy of the stream. If the command is interrupted, run
    it again.
    """
    # Resharding runs the loss check, which repairs losses in every stream.
    options = with_worker_settings(options_of(context), "restore", "restore_bytes")
    with open_relay(options) as relay:
        changed = relay.reshard(
            stream, shards, timeout=timeout, actor=by, progress=functools.partial(print, flush=True)
        )
        print("done" if changed else f"the stream {stream} has {shards} shards already")
