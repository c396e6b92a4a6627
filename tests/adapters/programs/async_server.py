"""A ``socketio.AsyncServer`` that makes each call natively or through the emitter."""

import asyncio
import logging
import os
from contextlib import asynccontextmanager

import socketio
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from starlette.applications import Starlette

from tests.adapters.programs.pings import NO_PINGS, expire_ping
from tests.adapters.programs.steps import NAMESPACES, STREAM, allow_crashes, report, running
from zzol_relay import Relay, Stream
from zzol_relay.socketio import AsyncEmitter

logging.basicConfig()
allow_crashes()

queue = os.environ.get("MESSAGE_QUEUE")
sio = socketio.AsyncServer(
    async_mode="asgi",
    client_manager=socketio.AsyncRedisManager(queue) if queue else None,
    serializer="msgpack" if os.environ["KIND"] == "msgpack" else "default",
    **NO_PINGS,
)
engine = create_async_engine(os.environ["DATABASE_URL"].replace("pymysql", "aiomysql", 1))
relay = Relay(engine, [Stream(name=STREAM)])
emitter = AsyncEmitter(relay, sio, STREAM)
unblocked = asyncio.Event()

FAULTS = {"expire_ping": lambda sid: expire_ping(sio, sid), "unblock": unblocked.set}


async def run(sid, number):
    with running(number) as step:
        async with AsyncSession(engine) as session:
            for method, args, kwargs in step.calls:
                if method in FAULTS:
                    FAULTS[method](*args)
                elif step.mode == "native":
                    await getattr(sio, method)(*args, **kwargs)
                else:
                    await getattr(emitter, method)(session, *args, **kwargs)
            if step.mode == "rollback":
                await session.rollback()
            else:
                await session.commit()


for namespace in NAMESPACES:
    sio.on("run", run, namespace)


@sio.event
async def disconnect(sid, reason):
    if reason == sio.reason.PING_TIMEOUT:
        report("blocked")
        await unblocked.wait()


@asynccontextmanager
async def lifespan(app):
    async with emitter:
        yield


app = socketio.ASGIApp(sio, Starlette(lifespan=lifespan))
