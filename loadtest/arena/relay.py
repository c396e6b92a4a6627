"""The ``bench arena`` server that uses the manual's game loop.

Arguments: websockets|uvicorn PORT REDIS_URL STREAM TICKS_PER_SECOND
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import os
import signal
import sys
from typing import Any

import fastapi
import uvicorn
import uvloop
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from websockets.asyncio.server import serve

from docs.examples.arena.game_loop import Game, GameLoop
from loadtest.arena.game import Move, State, step
from zzol_relay import Relay, Stream
from zzol_relay.hub import Client, Hub, Member, Rules


async def _on_websockets(hub: Hub, port: int, stopped: asyncio.Event) -> None:
    async with serve(hub.websocket_handler, "127.0.0.1", port, **hub.websocket_options):
        await stopped.wait()


async def _under_uvicorn(hub: Hub, port: int) -> None:
    app = fastapi.FastAPI()
    app.router.add_websocket_route("/ws", hub.asgi)
    config = uvicorn.Config(app, port=port, ws_max_size=131072, ws_per_message_deflate=False, log_level="warning")
    await uvicorn.Server(config).serve()


async def _main(web_server: str, port: str, redis_url: str, stream: str, ticks_per_second: str) -> None:
    engine = create_engine(os.environ["ZZOL_DATABASE_URL"])
    input_stream = f"{stream}_inputs"
    streams = [Stream(name=name, retention="10s") for name in (stream, input_stream)]
    relay = Relay(engine, streams, redis_url=redis_url)
    game = Game(
        state=State,
        input=Move,
        step=lambda state, inputs: step(state, itertools.chain.from_iterable(inputs.values())),
        view=lambda state: state,
        save=lambda session, key, result: None,  # Matches never end.
        ticks_per_second=float(ticks_per_second),
    )
    loop = GameLoop(relay, sessionmaker(engine), game, frames=stream, inputs=input_stream)

    async def subscribe(member: Member) -> bool:
        if member.key not in loop.rooms:
            await loop.open(member.key, State())
        return True

    def send(client: Client, move: Any) -> None:
        for member in client.members.values():
            loop.submit(member.key, client.id, move)

    # uvicorn raises the signal again after its shutdown. Without a handler, the relay would not stop cleanly.
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    rules = {stream: Rules(subscribe="anyone")}
    hub = relay.hub(stream, tokens=None, rules=rules, subscribe=subscribe, send=send, render=loop.render)
    async with relay, loop.running(), hub:
        # Exclude imported modules from garbage collection, because one full pass would distort a short round.
        gc.freeze()
        if web_server == "uvicorn":
            await _under_uvicorn(hub, int(port))
        else:
            await _on_websockets(hub, int(port), stopped)


if __name__ == "__main__":
    uvloop.run(_main(*sys.argv[1:]))
