"""A hub process of a chaos run. It serves both streams, forwards the players' taps and maintains the projection.

``python -m loadtest.chaos.hub DIRECTORY NAME SEED [ACTIVITY ...]``

All hubs share the ports ``CHAOS_PORT`` and ``CHAOS_HTTP_PORT``, so a new connection may reach any of them.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
from pathlib import Path

from sqlalchemy import text
from sqlalchemy.orm import Session
from websockets.asyncio.server import serve

from loadtest.chaos.projection import project, report_states, write_states
from loadtest.chaos.shared import TAPS, TOKENS, stop_event, streams
from loadtest.harness.listener import listening
from loadtest.harness.proxy import HOST
from zzol_relay import Relay, Settings, Stream
from zzol_relay.cli.logs import configure
from zzol_relay.hub import Forward, Limits, Member, Rules, Snapshot

__all__: list[str] = []

_LAST = text("SELECT COALESCE(MAX(sequence), 0) FROM zzol_outbox_event WHERE channel = :channel")
_LIMITS = Limits(max_delay=0.05, messages_per_second=10_000, frames_per_second=10_000)
_TAP_CPU_SECONDS = 0.0003
"""CPU time to burn for each accepted tap, so that a short burst overloads the hub."""


def _allow(member: Member) -> bool:
    end = time.thread_time() + _TAP_CPU_SECONDS
    while time.thread_time() < end:
        pass
    return True


async def _main(directory: str, name: str, seed: str, *activities: str) -> None:
    configure("info", json=False)
    stop = stop_event()
    declared = (*streams(activities), Stream(name=TAPS, shards=4, retention=3600.0))
    relay = Relay(Settings.load().database_url, declared, worker=False, name=name, http_transports=True)

    async def snapshot(member: Member) -> Snapshot:
        channel = member.channel

        def read(session: Session) -> dict[str, int]:
            return {"sequence": int(session.execute(_LAST, {"channel": channel}).scalar_one())}

        return await relay.snapshot(channel, read)

    projection = project(relay)
    rules = dict.fromkeys(relay.streams, Rules(subscribe="anyone", publish="anyone", ephemeral=True))
    hub = relay.hub(
        *relay.streams, tokens=TOKENS, anonymous=True, rules=rules,
        snapshot=snapshot if "snapshots" in activities else None,
        publish=Forward("tap", allow=_allow), presence=True, limits=_LIMITS, default_stream="room",
    )  # fmt: skip

    port = int(os.environ["CHAOS_PORT"])
    http_port = int(os.environ["CHAOS_HTTP_PORT"])
    async with (
        relay,
        projection,
        hub,
        serve(hub.websocket_handler, HOST, port, reuse_port=True, **hub.websocket_options),
        listening(hub, socket.create_server((HOST, http_port), reuse_port=True)),
    ):
        write_states(projection, Path(directory), name)
        print("ready", flush=True)
        await report_states(projection, Path(directory), name, stop)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
