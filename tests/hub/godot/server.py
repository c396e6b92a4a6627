"""The hub that Godot connects to: ``server.py OPTIONS_AS_JSON``. It runs each line of its input as Python."""

import ast
import asyncio
import inspect
import json
import logging
import ssl
import sys

from websockets.asyncio.server import serve

from zzol_relay import Relay, Settings, Stream
from zzol_relay.hub import Limits, RefusedError, Rules, Snapshot, Tokens

TOKENS = Tokens({"tests": "a secret of the tests, with enough characters"}, subscriptions=True, leeway=0)
STREAMS = [Stream("room", durable=True), Stream("chat"), Stream("user")]

received = []
"""The data of the clients' ``send`` commands and of their calls to ``keep`` and ``hang``."""
full = set()
"""The channels that refuse subscriptions for now."""
states = {}
"""The snapshots, by channel."""


async def rpc(client, method, data):
    if method == "echo":
        return data
    if method not in ("keep", "hang"):
        raise RefusedError("no such method", 404)
    received.append(data)
    return await asyncio.sleep(1000 if method == "hang" else 0)


def subscribe(member):
    if member.channel in full:
        raise RefusedError("the room is full", 429, temporary=True)
    if isinstance(member.data, dict) and "end_with" in member.data:
        asyncio.get_running_loop().call_later(0.05, lambda: member.unsubscribe(code=int(member.data["end_with"])))
    return True


def snapshot(member):
    state = states.get(member.channel, member.data)
    return None if state is None else Snapshot(state)


async def main(port, database_url, redis_url, certificate=None, **limits):
    settings = Settings.load({}, redis_url=redis_url, redis_timeout=10, reconnect_delay_max=0.2)
    relay = Relay(database_url, STREAMS, settings=settings, worker=False)

    async def publish(member, data):
        if data == "cheat":
            raise RefusedError("it is not your turn", 409)
        await relay.publish(member.channel, "said", data)

    rules = {each.name: Rules(subscribe="token", publish="anyone", personal=each.name == "user") for each in STREAMS}
    hub = relay.hub(
        "room", "chat", "user", tokens=TOKENS, presence=True, limits=Limits(**limits), rules=rules, rpc=rpc,
        subscribe=subscribe, snapshot=snapshot, publish=publish, send=lambda client, data: received.append(data),
    )  # fmt: skip
    context = None
    if certificate:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*certificate)
    async with relay, hub, serve(hub.websocket_handler, "127.0.0.1", port, ssl=context, **hub.websocket_options):
        print("ready")
        names = globals() | {"hub": hub, "relay": relay}
        while line := await asyncio.to_thread(sys.stdin.readline):
            result = eval(compile(line, "input", "eval", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
            print("result", json.dumps(await result if inspect.isawaitable(result) else result, default=repr))


if __name__ == "__main__":
    logging.basicConfig()
    asyncio.run(main(**json.loads(sys.argv[1])))
