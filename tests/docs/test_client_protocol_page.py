"""The conversation of client-protocol.md, replayed frame by frame against a hub."""

import asyncio
import json
import re

import pytest
from websockets.asyncio.client import connect

from tests.support.hub import TOKENS, serving
from tests.support.pages import Page
from zzol_relay import Stream
from zzol_relay.hub import Limits

pytestmark = pytest.mark.docs

FRAME = re.compile(r"^([<>]) (\{.*\})$", re.MULTILINE)
CHOSEN_BY_THE_HUB = ("client", "epoch", "offset", "ttl")


class Examples:
    """Pairs each example value of the page with the real one. The page must use it for the same thing everywhere."""

    def __init__(self, token):
        self.real = {"eyJhbGciOi...": token}

    def filled_in(self, shown):
        if isinstance(shown, dict):
            return {name: self.filled_in(value) for name, value in shown.items()}
        if isinstance(shown, list):
            return [self.filled_in(each) for each in shown]
        return self.real.get(shown, shown)

    def learn(self, shown, got, name=""):
        if isinstance(shown, dict):
            for key in shown.keys() & got.keys():
                self.learn(shown[key], got[key], key)
        elif isinstance(shown, list):
            for pair in zip(shown, got, strict=True):
                self.learn(*pair)
        elif name in CHOSEN_BY_THE_HUB or str(shown).endswith("..."):
            assert type(got) is type(shown)
            self.real.setdefault(shown, got)


async def test_the_whole_conversation(sqlite_engine, make_relay):
    frames = [(way, json.loads(text)) for way, text in FRAME.findall(Page("reference/client-protocol.md").text)]
    assert len(frames) == 13
    token = TOKENS.issue("ann", allow=["room:ABCD"])
    examples = Examples(token)
    relay = make_relay(sqlite_engine, [Stream(name="room")], start=False)
    async with relay, serving(relay, ping_interval=Limits().ping_interval) as server:
        socket = None
        for way, shown in frames:
            if way == ">" and "connect" in shown:
                if socket is not None:
                    await socket.close()
                    missed = await relay.publish("room:ABCD", "rolled", {"points": 6})
                    # A hub that reads it later sends it as a push, after the answer.
                    await server.has_read(missed)
                socket = await connect(server.url, proxy=None)
            if way == ">":
                await socket.send(json.dumps(examples.filled_in(shown)))
                continue
            if "push" in shown:
                await relay.publish("room:ABCD", "rolled", {"points": 4})
            elif not shown:
                # The time for the next ping has come.
                server.hub.clients[0].pinged_at -= Limits().ping_interval
            got = json.loads(await asyncio.wait_for(socket.recv(), 30))
            examples.learn(shown, got)
            assert got == examples.filled_in(shown)
        await socket.close()
