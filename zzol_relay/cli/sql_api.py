"""``zzol-relay sql-api``."""

from __future__ import annotations

from typing import Annotated

import typer

from zzol_relay import sql_api
from zzol_relay.base.config.settings import Stream
from zzol_relay.cli.context import make_relay, options_of

app = typer.Typer(
    help="Manage the stored procedures. They let any language CALL zzol_record(...).", no_args_is_help=True
)


@app.command("install")
def install(
    context: typer.Context,
    stream: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME[=SHARDS]", help="Add a stream, by default with one shard. Repeatable."),
    ] = None,
    change: Annotated[bool, typer.Option("--change", help="Allow a new shard count or key_prefix.")] = False,
    sql: Annotated[bool, typer.Option("--sql", help="Print the SQL without connecting to the database.")] = False,
) -> None:
    """Create or update the stored procedures. Adds the streams given with --stream or in the --config file.

    Always run this as the same database user. Applications that call the procedures keep working and keep their grants.
    """
    options = options_of(context)
    if sql and change:
        raise typer.BadParameter("does not work with --sql", param_hint="--change")
    streams = [_stream(each) for each in stream or ()]
    if "streams" in options.file:
        streams += options.streams_in_file().streams.values()
    if sql:
        print(sql_api.script(streams, options.settings), end="")
        return
    # Creating a relay validates the URLs.
    make_relay(options.settings).stop()
    options.start_logging("warning")
    done = sql_api.install(options.settings.database_url, streams, change=change, settings=options.settings)
    print("\n".join(done) or "nothing to do")


def _stream(text: str) -> Stream:
    name, equals, shards = text.partition("=")
    if equals and not shards.isdecimal():
        raise typer.BadParameter("write room, or room=4 for four shards", param_hint="--stream")
    return Stream(name=name, shards=int(shards or 1))
