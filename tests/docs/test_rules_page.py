"""The guild of docs/clients/rules.md admits only its members, beside their personal channels."""

import pytest
from sqlalchemy import Column, Integer, String
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import declarative_base
from websockets.asyncio.server import serve

from tests.support.hub import TOKENS, Peer
from zzol_relay import Relay, Stream
from zzol_relay.hub import Rules

pytestmark = pytest.mark.docs


class Membership(declarative_base()):
    __tablename__ = "membership"
    guild = Column(String(20), primary_key=True)
    user = Column(String(20), primary_key=True)
    start_offset = Column(Integer)


async def test_a_guild_admits_its_members_until_they_are_expelled(page, engine, relay_tables, redis_server):
    Membership.metadata.create_all(engine)
    async_engine = create_async_engine(engine.url.set(drivername="mysql+asyncmy"))
    sessions = async_sessionmaker(async_engine)
    rules = page("clients/rules.md")
    relay = Relay(async_engine, [Stream("guild", durable=True), Stream("user")], redis_url=redis_server.url)
    rules.names |= {"relay": relay, "sessions": sessions, "tokens": TOKENS, "Membership": Membership, "Rules": Rules}
    await rules.run()
    hub = rules.names["hub"]

    async with relay, hub, serve(hub.websocket_handler, "127.0.0.1", 0, **hub.websocket_options) as server:
        async with sessions.begin() as session:
            await relay.arecord(session, "guild:red", "said", "before")
        async with sessions.begin() as session:
            await rules.names["enroll"](session, "red", "ann")
            await relay.arecord(session, "guild:red", "said", "welcome")
        ann = await Peer.open(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/")
        connected = await ann.ask("connect", token=TOKENS.issue("ann"))
        assert list(connected["subs"]) == ["user:#ann"]
        assert "epoch" in await ann.ask("subscribe", channel="guild:red", recover=True, offset=0)
        await ann.has("welcome")
        for channel in ("guild:blue", "user:#bob", "user:bob"):
            assert (await ann.ask("subscribe", channel=channel))["code"] == 103

        async with sessions.begin() as session:
            await rules.names["expel"](session, await session.get_one(Membership, ("red", "ann")))
        assert (await ann.push())["unsubscribe"]["code"] == 2000
        assert (await ann.ask("subscribe", channel="guild:red"))["code"] == 103
        await ann.cut()
    await async_engine.dispose()
