"""Lets a test steer centrifuge-python: ``driver.py CONTROL_URL``. driver.js does the same for centrifuge-js."""

import asyncio
import functools
import json
import sys
from typing import Any

import centrifuge
import websockets
from websockets.asyncio.client import connect


class Driver:
    def __init__(self, control, binary):
        self.control, self.binary = control, binary
        self.client: Any = None
        self.closed = asyncio.Event()

    def encode(self, data):
        """Tests write binary data as ``{"bytes": [255, ...]}``. No JSON begins with 255."""
        if self.binary and isinstance(data, dict) and "bytes" in data:
            return bytes(data["bytes"])
        return json.dumps(data).encode() if self.binary else data

    def decode(self, data):
        if self.binary and data and data[0] == 255:
            return {"bytes": list(data)}
        return json.loads(data or "null") if self.binary else data

    def publication(self, pub):
        sender = self.person(pub.info) if pub.info else None
        return {"data": self.decode(pub.data), "offset": pub.offset, "tags": pub.tags, "sender": sender}

    def person(self, info):
        return [info.user, self.decode(info.conn_info)]

    async def tell(self, event, channel, value=None):
        await self.control.send(json.dumps([event, channel, value]))

    def options(self, handler, channel, token, next_token, **values):
        closed = self.closed
        values["error"] = lambda c: getattr(c.error, "code", c.code)
        for event, value in values.items():

            async def report(context, event=event, value=value):
                if not closed.is_set():
                    await self.tell(event, channel, value(context))

            setattr(handler, f"on_{event}", report)

        async def get_token(*_):
            await self.tell("token", channel)
            return next_token

        return {"events": handler, "token": token, "get_token": get_token if next_token else None}

    async def connect(self, url, token, next_token, ping_timeout):
        self.closed = asyncio.Event()
        values = dict.fromkeys(("connecting", "connected", "disconnected"), lambda c: getattr(c, "code", None))
        self.client = centrifuge.Client(
            url, use_protobuf=self.binary, timeout=30, min_reconnect_delay=0.05, max_reconnect_delay=0.3,
            max_server_ping_delay=ping_timeout,
            **self.options(centrifuge.ClientEventHandler(), "", token, next_token, **values),
        )  # fmt: skip
        await self.client.connect()

    async def subscribe(self, channel, token="", next_token="", data=None, position=None, how=None, joins=True):
        async def get_state(_):
            await self.tell("state", channel)
            return centrifuge.StreamPosition(**position)

        options = self.options(
            centrifuge.SubscriptionEventHandler(), channel, token, next_token,
            subscribed=lambda c: {"recovered": c.recovered, "data": self.decode(c.data)},
            unsubscribed=lambda c: c.code,
            join=lambda c: self.person(c.info),
            leave=lambda c: self.person(c.info),
            publication=lambda c: self.publication(c.pub),
        )  # fmt: skip
        if position:
            options["get_state"] = get_state
        await self.client.new_subscription(
            channel, max_resubscribe_delay=0.5, join_leave=joins, data=data and self.encode(data), **options
        ).subscribe()

    async def toggle(self, channel, times):
        subscription = self.client.get_subscription(channel)
        for n in range(times):
            await (subscription.subscribe() if n % 2 else subscription.unsubscribe())
            if n % 3 == 0:
                await asyncio.sleep(0.001)

    async def subscribe_again(self, channel):
        await self.client.get_subscription(channel).subscribe()

    async def pause(self):
        await self.client.disconnect()

    async def resume(self):
        # Before 0.7, the library never reconnects by itself after a disconnect().
        self.client._need_reconnect = True
        await self.client.connect()

    async def close(self):
        self.closed.set()
        if self.client:
            await self.client.disconnect()

    async def publish(self, channel, data):
        await self.client.publish(channel, self.encode(data))

    async def rpc(self, method, data):
        return self.decode((await self.client.rpc(method, self.encode(data))).data)

    async def presence(self, channel):
        return [self.person(info) for info in (await self.client.presence(channel)).clients.values()]

    async def presence_stats(self, channel):
        stats = await self.client.presence_stats(channel)
        return [stats.num_clients, stats.num_users]

    async def history(self, channel, limit, reverse, offset):
        since = centrifuge.StreamPosition(offset, (await self.client.history(channel)).epoch) if offset else None
        found = await self.client.history(channel, limit, since, reverse)
        return [self.publication(pub) for pub in found.publications]


async def drive(url: str) -> None:
    async with connect(url, proxy=None, ping_interval=None) as control:
        driver = Driver(control, url.endswith("protobuf"))
        async for message in control:
            name, *arguments = json.loads(message)
            try:
                result = await getattr(driver, name)(*arguments)
            except Exception as error:
                result = {"error": getattr(error, "code", repr(error))}
            await driver.tell("result", "", result)


async def main(url: str) -> None:
    if url.endswith("oldest"):
        # Before 0.7, the library takes no further message once a close frame has arrived. If the queue of websockets is
        # full then, nobody reads the end of the connection. With Python 3.11.2, the timeout ends the library's task.
        websockets.connect = functools.partial(connect, max_queue=None)
    await asyncio.gather(drive(f"{url}-json"), drive(f"{url}-protobuf"))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
