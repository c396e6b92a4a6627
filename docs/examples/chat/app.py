"""A chat that never loses messages. See docs/examples/chat/README.md for how it works and how to run it."""

import asyncio
import os
import signal
from contextlib import asynccontextmanager

import sqlalchemy as sa
from fastapi import FastAPI, Query
from fastapi.staticfiles import StaticFiles
from sqlalchemy.orm import Session

from zzol_relay import Relay, Stream, migrate
from zzol_relay.hub import RefusedError, Tokens

url = os.environ["ZZOL_DATABASE_URL"]
timeouts = {"read_timeout": 60, "write_timeout": 60, "init_command": "SET wait_timeout = 60, lock_wait_timeout = 50"}
engine = sa.create_engine(url, pool_pre_ping=True, connect_args={} if url.startswith("sqlite") else timeouts)
relay = Relay(engine, [Stream(name="chat", durable=True, keep="7d")], redis_url=os.environ["ZZOL_REDIS_URL"])
messages = sa.Table(
    "message",
    sa.MetaData(),
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("channel", sa.String(255), index=True),
    sa.Column("data", sa.JSON),
)


def save(channel, data):
    with Session(engine) as session, session.begin():
        relay.record_now(session, channel, "said", data)
        session.execute(messages.insert().values(channel=channel, data=data))


async def publish(member, text):
    if not isinstance(text, str) or not 0 < len(text) <= 500:
        raise RefusedError("Write 1 to 500 characters.", code=400)
    await asyncio.to_thread(save, member.channel, {"user": member.user, "text": text})


async def snapshot(member):
    newest = sa.select(messages.c.data).filter_by(channel=member.channel).order_by(messages.c.id.desc()).limit(50)
    return await relay.snapshot(member.channel, lambda session: session.scalars(newest).all()[::-1])


tokens = Tokens({"chat": os.environ["CHAT_SECRET"]})
hub = relay.hub("chat", tokens=tokens, publish=publish, snapshot=snapshot)


@asynccontextmanager
async def lifespan(app):
    migrate(engine)
    messages.create(engine, checkfirst=True)
    async with relay, hub:
        hub.drain_on(signal.SIGTERM)
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/token")
def token(name: str = Query(min_length=1)):
    # This trusts any name. In production, use the logged-in user.
    return tokens.issue(name[:30], allow=["chat:lobby"])


app.router.add_websocket_route("/ws", hub.asgi)
app.mount("/", StaticFiles(directory="static", html=True))
