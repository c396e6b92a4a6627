"""``zzol-relay database-restored``.

Durable streams serve their history from the outbox, so clients' offsets may be wrong after a restore. This command
invalidates those offsets by giving each durable stream a new epoch (a generation ID).
"""

from __future__ import annotations

import typer

from zzol_relay.base.database.connections.connection import Database
from zzol_relay.cli.context import make_relay, options_of
from zzol_relay.cli.pause import Actor
from zzol_relay.dead_letters.api import process_user
from zzol_relay.recovery.failover.sql.store import TimelineStore


def database_restored(context: typer.Context, by: Actor = None) -> None:
    """Report a database restore or a lossy failover.

    Workers normally detect lost commits automatically. Run this when they can't: if the database's address has changed,
    or Redis has lost data too. The database then takes over the original's streams, so never run it on a copy for
    staging. Clients of durable streams reload their state. The command doesn't need Redis, and is safe to run twice.
    """
    options = options_of(context)
    # Creating a relay validates the URLs.
    make_relay(options.settings).stop()
    options.start_logging("warning")
    database = Database(options.settings.database_url, options.settings)
    try:
        streams = TimelineStore(database).report_restore(by or process_user())
    finally:
        database.dispose()
    print("\n".join(f"the stream {name} has a new epoch" for name in streams) or "no stream is durable")
