"""The application that the clients connect to: ``server.py OPTIONS_AS_JSON``. Several can listen on one port."""

import asyncio
import json
import logging
import signal
import socket
import sys

from websockets.asyncio.server import serve

from tests.support.waiting import until
from zzol_relay import Relay, Settings, Stream, TelemetryEvent
from zzol_relay.hub import Limits, RefusedError, Rules, Snapshot, Tokens
from zzol_relay.telemetry import HubClosed

SECRET = "a secret of the tests, with enough characters"
TOKENS = Tokens({"tests": SECRET}, subscriptions=True)
STREAMS = [Stream(name="room", shards=4, retention=0), Stream(name="chat", retention=0)]


def observe(event: TelemetryEvent) -> None:
    if isinstance(event, HubClosed):
        print("closed", event.reason)


def rpc(client, method, data):
    match method:
        case "echo":
            return {"user": client.user, "data": data}
        case "channels":
            return sorted(client.members)
        case "unanswered pings":
            return {"count": client.pings - client.pongs}
        case "pings":
            return {"sent": client.pings, "answered": client.pongs}
        case "whisper":
            return client.members[data].send("psst")
        case "expel":
            return client.members[data].unsubscribe()
        case "disconnect":
            return client.disconnect(data)
    raise RefusedError("no such method", code=404)


async def main(
    port, database_url, redis_url, origin, asgi=False, presence=True, redis_timeout=10, durable=None, history=None,
    **limits,
):  # fmt: skip
    settings = Settings.load({}, redis_url=redis_url, redis_timeout=redis_timeout, reconnect_delay_max=0.2)
    streams = [Stream(name="room", shards=4, retention=0, durable=durable), *STREAMS[1:]]
    relay = Relay(database_url, streams, settings=settings, worker=False, observers=[observe])

    async def publish(member, data):
        await relay.publish(member.channel, "said", data)

    async def send_frame_while_connecting(client):
        await until(lambda: "room:A" in client.members)
        hub.send("room:A", "frame", latest="frame")
        await until(lambda: client.unsent)
        return Snapshot({})

    def snapshot(member):
        if member.channel == "chat:after-frame":
            return send_frame_while_connecting(member.client)
        return Snapshot({"of": member.channel, "asked": member.data})

    hub = relay.hub(
        "room", "chat", tokens=TOKENS, origins=[origin], presence=presence, limits=Limits(**limits),
        rules=dict.fromkeys(("room", "chat"), Rules(subscribe="token", publish="anyone", history=history)),
        subscribe=lambda member: member.key != "closed",
        snapshot=snapshot, publish=publish, rpc=rpc,
    )  # fmt: skip
    async with relay, hub:
        listener = socket.create_server(("127.0.0.1", port), reuse_port=True)
        if asgi:
            import uvicorn
            from starlette.routing import Router, WebSocketRoute

            print("ready")
            app = Router([WebSocketRoute("/", hub.asgi)])
            await uvicorn.Server(uvicorn.Config(app, log_config=None)).serve([listener])
        else:
            async with serve(hub.websocket_handler, sock=listener, **hub.websocket_options):
                drained = hub.drain_on(signal.SIGTERM)
                print("ready")
                await drained.wait()


if __name__ == "__main__":
    logging.basicConfig()
    asyncio.run(main(**json.loads(sys.argv[1])))
