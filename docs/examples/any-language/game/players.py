"""Simulated players for zzol-relay loadtest."""

import os
import time

import jwt
from sqlalchemy import create_engine, make_url, text

from zzol_relay.loadtest import Player


async def join(player: Player) -> None:
    token = jwt.encode({"sub": player.name, "exp": int(time.time()) + 86400}, os.environ["ZZOL_TOKEN_KEY"])
    if player.seat == 0:
        await player.enter(f"user:#{player.name}", token)
        player.room.update(await player.rpc("create"))
    await player.enter(player.room["room"], token)


async def play(player: Player) -> None:
    if player.seat == 0:
        await player.rpc("start", player.room)  # Ignored while a round is running.
    await player.publish({})


def check() -> None:
    engine = create_engine(make_url(os.environ["ZZOL_DATABASE_URL"]).set(drivername="mysql+pymysql"))
    time.sleep(int(os.environ["ROUND_SECONDS"]) + 3)  # Wait for the last rounds to end.
    with engine.connect() as connection:
        stuck = connection.scalar(text("SELECT COUNT(*) FROM game_room WHERE phase <> 'waiting'"))
    assert not stuck, f"{stuck} rounds have never ended"
