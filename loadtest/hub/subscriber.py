"""A client in a room. It uses the official Python SDK, and logs what it sends and gets."""

from __future__ import annotations

import asyncio
import random
import time
import urllib.request
from array import array
from collections import Counter
from http.client import HTTPException
from typing import Any

import centrifuge
import orjson

from loadtest.hub.plan import Plan

__all__ = ["Subscriber"]

_TIMEOUT = 10.0


class _ConnectionEvents(centrifuge.ClientEventHandler):
    def __init__(self, errors: Counter[str]) -> None:
        self._errors = errors

    async def on_error(self, ctx: centrifuge.ErrorContext) -> None:
        self._errors[f"connect: {ctx.error}"] += 1

    async def on_disconnected(self, ctx: centrifuge.DisconnectedContext) -> None:
        if ctx.code:
            self._errors[f"disconnected: {ctx.code} {ctx.reason}"] += 1


class Subscriber(centrifuge.SubscriptionEventHandler):
    """The client on one ``seat`` of a room. Those on the first seats also publish."""

    def __init__(self, plan: Plan, room: int, seat: int) -> None:
        self.received = [array("I") for _ in range(plan.publishers)]
        """The numbers that came from each publisher."""
        self.acknowledged = array("I")
        self.latencies = array("f")
        self.counts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self._plan, self._seat, self._channel = plan, seat, plan.channel(room)
        self._entered = asyncio.Event()
        user = f"load-{room}-{seat}"
        self.client = centrifuge.Client(
            plan.targets[(room + seat) % len(plan.targets)], _ConnectionEvents(self.errors), plan.token(sub=user),
            use_protobuf=plan.protobuf, timeout=_TIMEOUT, max_reconnect_delay=2.0, proxy=None,
        )  # fmt: skip
        self._subscription = self.client.new_subscription(
            self._channel, self, plan.token(sub=user, channel=self._channel), max_resubscribe_delay=2.0
        )

    async def enter(self) -> None:
        """Connect and subscribe. Raises ``TimeoutError``; then ``errors`` says why."""
        async with asyncio.timeout(self._plan.patience):
            await self._subscription.subscribe()
            await self.client.connect()
            await self._entered.wait()

    async def act(self) -> None:
        """Publish, or leave and come back now and then, until the time is over."""
        end = time.monotonic() + self._plan.seconds
        if self._seat < self._plan.publishers:
            await self._publish_until(end)
        elif self._plan.drops:
            while time.monotonic() + (pause := random.expovariate(self._plan.drops / 60)) < end:
                await asyncio.sleep(pause)
                await self.client.disconnect()
                await asyncio.sleep(random.uniform(0.1, 0.5))
                await self.client.connect()

    async def _publish_until(self, end: float) -> None:
        """Each message waits for the answer to the one before, so that their order is defined."""
        plan, number = self._plan, 0
        due = time.monotonic() + random.random() / plan.rate
        while due < end:
            await asyncio.sleep(due - time.monotonic())
            data = {"seat": self._seat, "number": number, "sent": time.monotonic(), "pad": "x" * (plan.size - 55)}
            try:
                if plan.api:
                    await asyncio.to_thread(self._post, data)
                else:
                    await self._subscription.publish(orjson.dumps(data) if plan.protobuf else data)
                self.acknowledged.append(number)
            except (centrifuge.CentrifugeError, OSError, HTTPException, ValueError) as error:
                self.counts["unacknowledged"] += 1
                self.errors[f"publish: {str(error) or type(error).__name__}"] += 1
            number += 1
            due = max(due + 1 / plan.rate, time.monotonic())

    def _post(self, data: Any) -> None:
        request = urllib.request.Request(
            f"{self._plan.api.rstrip('/')}/publish",
            orjson.dumps({"channel": self._channel, "data": data}),
            {"X-API-Key": self._plan.api_key, "Content-Type": "application/json"},
        )
        with urllib.request.urlopen(request, timeout=_TIMEOUT) as response:
            if error := orjson.loads(response.read()).get("error"):
                raise ValueError(error)

    async def on_publication(self, ctx: centrifuge.PublicationContext) -> None:
        try:
            data = orjson.loads(ctx.pub.data) if self._plan.protobuf else ctx.pub.data
            self.latencies.append((time.monotonic() - data["sent"]) * 1000)
            self.received[data["seat"]].append(data["number"])
        except (LookupError, TypeError, ValueError):
            self.errors["a publication is not what was published"] += 1

    async def on_subscribed(self, ctx: centrifuge.SubscribedContext) -> None:
        if self._entered.is_set():
            self.counts["recovered" if ctx.recovered else "not_recovered"] += 1
        self._entered.set()

    async def on_unsubscribed(self, ctx: centrifuge.UnsubscribedContext) -> None:
        self.errors[f"unsubscribed: {ctx.code} {ctx.reason}"] += 1

    async def on_error(self, ctx: centrifuge.SubscriptionErrorContext) -> None:
        self.errors[f"subscribe: {ctx.error}"] += 1
