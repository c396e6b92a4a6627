"""An HTTP server on loopback that answers what a test tells it to."""

import asyncio
import contextlib
import inspect
import json
from types import SimpleNamespace

from aiohttp import web


class Site:
    """``answers[name]`` answers ``url(name)``: JSON, a ``web.Response``, or a function of the request that gives one.

    ``seen`` has the requests, each with ``name``, ``headers``, ``text`` and ``json``.
    """

    def __init__(self):
        self.answers, self.seen, self.port = {}, [], 0

    def url(self, name):
        return f"http://127.0.0.1:{self.port}/{name}"

    def asked(self, name):
        return [each.json for each in self.seen if each.name == name]

    def hold(self, name, answer, when=lambda request: True):
        """The answer waits until the returned event is set."""
        released = asyncio.Event()

        async def held(request):
            if when(request):
                await released.wait()
            return answer

        self.answers[name] = held
        return released

    @contextlib.asynccontextmanager
    async def running(self):
        runner = web.ServerRunner(web.Server(self._answer, handler_cancellation=True), shutdown_timeout=0.01)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", self.port).start()
        self.port, self.stop = runner.addresses[0][1], runner.cleanup
        try:
            yield self
        finally:
            if runner.addresses:
                await runner.cleanup()

    async def _answer(self, request):
        name, text = request.path[1:], await request.text()
        self.seen.append(SimpleNamespace(name=name, headers=request.headers, text=text, json=json.loads(text or "0")))
        answer = self.answers.get(name, {"result": {}})
        if callable(answer) and inspect.isawaitable(answer := answer(self.seen[-1].json)):
            answer = await answer
        return answer if isinstance(answer, web.Response) else web.json_response(answer)
