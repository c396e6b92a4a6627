"""The latency that ``zzol-relay serve`` adds when it proxies a client's command to the backend."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import uvloop
from websockets.asyncio.client import connect

from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.tap_testbed import QUICK, SERVE, Program, Testbed
from loadtest.harness.measuring import median_ratio, percentile
from loadtest.harness.servers import Services
from zzol_relay.loadtest.processes import Processes

__all__ = ["BENCHMARK"]

_SECRET = "the-secret-of-the-benchmark"
_CONFIG = """
backend = {{rpc = "{url}", subscribe = "{url}", publish = "{url}", timeout = 9}}
limits = {{messages_per_second = 10000, frames_per_second = 10000}}
streams.room = {{subscribe = "backend", publish = "backend"}}
streams.open = {{subscribe = "anyone"}}
"""
_DATA = '{"x":412,"y":377}'
_BODY = f'{{"client":"c","transport":"websocket","protocol":"json","encoding":"json","user":"","data":{_DATA}}}'
_POST = f"POST / HTTP/1.1\r\nHost:b\r\nX-Zzol-Secret: {_SECRET}\r\nContent-Length: {len(_BODY)}\r\n\r\n{_BODY}".encode()
_ANSWER = b'{"result":{"data":{"ok":true}}}'
_TIMEOUT_SECONDS = 30.0
_CALL_GAP_SECONDS = 0.002
"""Pause between calls, so that the processes are idle when each call starts."""


def _backend(pipe: Connection, number: int) -> None:
    # Import lazily: aiohttp comes with the [serve] extra, which other commands don't need.
    from aiohttp import web

    async def answer(request: web.BaseRequest) -> web.Response:
        await request.json()
        return web.Response(body=_ANSWER, content_type="application/json")

    async def serve() -> None:
        runner = web.ServerRunner(web.Server(answer, access_log=None))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        pipe.send(runner.addresses[0][1])
        with contextlib.suppress(EOFError):
            await asyncio.to_thread(pipe.recv)

    uvloop.run(serve())


async def _measure(port: int, backend_port: int, rounds: int, calls: int) -> dict[str, list[list[float]]]:
    """Return each call's latency in milliseconds, grouped by variant and round."""
    reader, writer = await asyncio.open_connection("127.0.0.1", backend_port)
    async with connect(f"ws://127.0.0.1:{port}/connection/websocket", proxy=None, compression=None) as websocket:
        ids = itertools.count(1)

        async def ask(name: str, request: str) -> float:
            began = time.perf_counter()
            await websocket.send(f'{{"id":{next(ids)},"{name}":{request}}}')
            while not (reply := str(await websocket.recv())).startswith('{"id"'):
                if reply == "{}":
                    await websocket.send(reply)
            if '"error"' in reply:
                raise RuntimeError(f"a call failed: {reply}")
            return time.perf_counter() - began

        async def direct() -> float:
            began = time.perf_counter()
            writer.write(_POST)
            await reader.readuntil(_ANSWER)
            return time.perf_counter() - began

        async def subscribe() -> float:
            await ask("unsubscribe", '{"channel":"room:B"}')
            await asyncio.sleep(_CALL_GAP_SECONDS)
            return await ask("subscribe", '{"channel":"room:B"}')

        variants: dict[str, Callable[[], Awaitable[float]]] = {
            "direct": direct,
            "rpc": lambda: ask("rpc", f'{{"method":"move","data":{_DATA}}}'),
            "subscribe": subscribe,
            "publish": lambda: ask("publish", f'{{"channel":"room:A","data":{_DATA}}}'),
        }
        await ask("connect", "{}")
        await ask("subscribe", '{"channel":"room:A"}')
        found: dict[str, list[list[float]]] = {name: [[] for _ in range(rounds + 1)] for name in variants}
        with contextlib.closing(writer):
            for number, name, _ in itertools.product(range(rounds + 1), variants, range(calls)):
                await asyncio.sleep(_CALL_GAP_SECONDS)
                async with asyncio.timeout(_TIMEOUT_SECONDS):
                    found[name][number].append(1000 * await variants[name]())
    # Discard the warm-up round.
    return {name: each[1:] for name, each in found.items()}


def _run(services: Services, options: Options) -> Results:
    rounds, calls = options.rounds or options.choose(1, 5), options.choose(5, 200)
    with Processes() as backend, tempfile.TemporaryDirectory() as home:
        backend.start(1, _backend)
        (backend_port,) = backend.receive(120.0)
        config = Path(home, "relay.toml")
        config.write_text(_CONFIG.format(url=f"http://127.0.0.1:{backend_port}/"))
        program = Program(
            lambda port, redis_url, _: SERVE.command(port, redis_url, str(config)),
            environment={"ZZOL_BACKEND_SECRET": _SECRET},
        )
        with Testbed(services, program, QUICK) as testbed:
            testbed.start().server.resume()
            found = uvloop.run(_measure(testbed.port, backend_port, rounds, calls))
    medians = {name: [statistics.median(times) for times in each] for name, each in found.items()}
    variants: dict[str, Any] = {
        name: {
            "median_ms": statistics.median(medians[name]),
            "p99_ms": percentile(list(itertools.chain(*each)), 0.99),
            "added_ms": statistics.median(a - b for a, b in zip(medians[name], medians["direct"], strict=True)),
            "ratio_to_direct": median_ratio(medians[name], medians["direct"]),
        }
        for name, each in found.items()
    }
    targets = {f"{name}_added_ms": max(0.0, variants[name]["added_ms"]) for name in ("rpc", "subscribe", "publish")}
    return Results(
        settings={"rounds": rounds, "calls": calls},
        variants=variants,
        targets={name: Target(value, "at most", 2.0) for name, value in targets.items()},
    )


BENCHMARK = Benchmark(
    "calls",
    "a client's command that the backend decides over HTTP, against the backend alone",
    _run,
    {
        "direct": "the same backend, called from a bare socket",
        "rpc": "rpc of a WebSocket client, through zzol-relay serve",
        "subscribe": "a subscription that gets the room's state",
        "publish": "a publication, until Redis has it",
    },
)
