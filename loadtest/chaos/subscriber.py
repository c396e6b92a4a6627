"""A process of a chaos run: a subscription that writes down each entry it gets. It is never killed.

``python -m loadtest.chaos.subscriber DIRECTORY NAME``
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path

from loadtest.chaos.shared import HEARD, STREAMS, ActionLog, stop_event
from zzol_relay import Entry, Relay, Settings
from zzol_relay.cli.logs import configure

__all__: list[str] = []


async def _main(directory: str, name: str, *_: str) -> None:
    configure("info", json=False)
    stop = stop_event()
    log = ActionLog(Path(directory, HEARD))

    def listen(stream: str, entries: Sequence[Entry]) -> None:
        for entry in entries:
            log.write(f"{entry.id} {entry.event_id}")

    async with Relay(Settings.load().database_url, STREAMS, worker=False, name=name) as relay:
        for stream in STREAMS:
            await relay.subscribe(stream.name, listen).start()
        print("ready", flush=True)
        await asyncio.to_thread(stop.wait)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
