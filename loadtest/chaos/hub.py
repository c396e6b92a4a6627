"""A process of a chaos run: a hub for both streams, and the projection.

``python -m loadtest.chaos.hub DIRECTORY NAME SEED [ACTIVITY ...]``

All hubs listen on the port ``CHAOS_PORT``, so a client that connects again may come to another one.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from sqlalchemy import text
from sqlalchemy.orm import Session
from websockets.asyncio.server import serve

from loadtest.chaos.projection import project, report_states, write_states
from loadtest.chaos.shared import TOKENS, stop_event, streams
from loadtest.harness.proxy import HOST
from zzol_relay import Relay, Settings
from zzol_relay.cli.logs import configure
from zzol_relay.hub import Member, Snapshot

__all__: list[str] = []

_LAST = text("SELECT COALESCE(MAX(sequence), 0) FROM zzol_outbox_event WHERE channel = :channel")


async def _main(directory: str, name: str, seed: str, *activities: str) -> None:
    configure("info", json=False)
    stop = stop_event()
    relay = Relay(Settings.load().database_url, streams(activities), worker=False, name=name)

    async def snapshot(member: Member) -> Snapshot:
        def read(session: Session) -> dict[str, int]:
            return {"sequence": int(session.execute(_LAST, {"channel": member.channel}).scalar_one())}

        return await relay.snapshot(member.channel, read)

    projection = project(relay)
    hub = relay.hub(
        *relay.streams, tokens=TOKENS, anonymous=True, subscribe=lambda member: True,
        snapshot=snapshot if "snapshots" in activities else None,
    )  # fmt: skip
    port = int(os.environ["CHAOS_PORT"])
    async with (
        relay,
        projection,
        hub,
        serve(hub.websocket_handler, HOST, port, reuse_port=True, **hub.websocket_options),
    ):
        write_states(projection, Path(directory), name)
        print("ready", flush=True)
        await report_states(projection, Path(directory), name, stop)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
