"""A tiny game for the tests of ``docs/examples/arena/game_loop.py``. As a program, it is one server of that game."""

import asyncio
import os
import signal
from dataclasses import dataclass, field

from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker
from websockets.asyncio.server import serve

from docs.examples.arena.game_loop import Game, GameLoop
from zzol_relay import Relay, Stream

STREAMS = [Stream(name="room", shards=2, retention="1m"), Stream(name="inputs", retention="1m")]
# It has no key, so only the loop can refuse a second result.
CREATE_TABLE = "CREATE TABLE result (room VARCHAR(20), pid INT)"
SECRET = "the hidden card"
STALE_RESULT = -1


@dataclass
class Count:
    tick: int = 0
    pid: int = 0
    previous_pid: int = 0
    words: list[str] = field(default_factory=list)
    secret: str = SECRET


def step(count, inputs):
    count.tick += 1
    count.previous_pid = count.pid
    count.pid = os.getpid()
    words = [word for of_user in inputs.values() for word in of_user]
    count.words += words
    if "raise" in count.words:
        raise ValueError(count.secret)
    if "wrong type" in words:
        count.tick = 0.5
    if "grow" in words:
        count.secret *= 100_000
    if "freeze and end" in words:
        print("freezing")
        signal.raise_signal(signal.SIGSTOP)
        return STALE_RESULT
    return count.pid if "end" in words else None


def view(count):
    return {"tick": count.tick, "pid": count.pid, "previous_pid": count.previous_pid, "words": count.words}


def save(session, key, pid):
    session.execute(text("INSERT INTO result VALUES (:key, :pid)"), {"key": key, "pid": pid})


GAME = Game(state=Count, input=str, step=step, view=view, save=save)


def frames(peer):
    return [each["frame"] for each in peer.data if "frame" in each]


def results(peer):
    return [each["result"] for each in peer.data if "result" in each]


async def main():
    engine = create_engine(os.environ["DATABASE_URL"])
    relay = Relay(engine, STREAMS, redis_url=os.environ["REDIS_URL"])
    loop = GameLoop(relay, sessionmaker(engine), GAME, frames="room", inputs="inputs")

    async def rpc(client, method, data):
        if method == "open":
            await loop.open("A", Count())
        elif method == "say":
            loop.submit("A", "ann", data)
        return {"rooms": len(loop.rooms)}

    hub = relay.hub("room", tokens=None, render=loop.render, rpc=rpc)
    async with relay, loop.running(), hub, serve(hub.websocket_handler, "127.0.0.1", 0) as server:
        drained = hub.drain_on(signal.SIGTERM)
        print("port", server.sockets[0].getsockname()[1])
        await drained.wait()


if __name__ == "__main__":
    asyncio.run(main())
