"""What users can put into a page of the site never acts with the login of who reads it."""

import json
import urllib.parse
from contextlib import AsyncExitStack

import pytest
from fastapi import FastAPI, Response

from tests.support.http_clients import running_app
from tests.support.site import Site
from tests.support.waiting import until
from zzol_relay.hub import Backend

pytestmark = [pytest.mark.browsers, pytest.mark.slow]

WORKERS = {
    "none": None,
    "passes on": "fetch(event.request)",
    "changes": "fetch(event.request, {cache: 'no-store'})",
    "asks anew": "fetch(event.request.url, {headers: event.request.headers})",
}
MARKUP = {
    "download": '<a id="click" download href="{}">x</a>',
    "picture": '<img src="{}">',
    "picture with CORS": '<img crossorigin="use-credentials" src="{}">',
    "frame": '<iframe src="{}"></iframe>',
    "preload": '<link rel="preload" as="fetch" crossorigin="use-credentials" href="{}">',
}


def address(name):
    commands = json.dumps({"id": 1, "connect": {"name": name}})
    return "/connection/sse?cf_connect=" + urllib.parse.quote(commands)


async def page_or_worker(request):
    script = request.query_params.get("script")
    return Response(script or "<body>", media_type="text/javascript" if script else "text/html")


async def test_only_an_event_source_has_the_cookie(serve_http, each_browser):
    async with Site().running() as site, AsyncExitStack() as stack:
        # The response ends, so the browser's six connections are enough.
        site.answers["connect"] = {"disconnect": {"code": 4500, "reason": "enough"}}
        backend = Backend(secret="s" * 20, connect=site.url("connect"), cookies=["session"], timeout=30)
        served = await serve_http("asgi", backend=backend, tokens=None, command_timeout=60)
        app = FastAPI()
        app.add_route("/site", page_or_worker)
        refused = []

        async def noting_refusals(scope, receive, send):
            async def noting(message):
                if message.get("status") == 406:
                    refused.append(f"{scope['path']}?{scope['query_string'].decode()}")
                await send(message)

            await served.hub.http(scope, receive, noting)

        app.mount("/", noting_refusals)
        url = await stack.enter_async_context(running_app(app)) + "/site"

        async def has_cookie(name):
            def calls():
                return [each for each in site.seen if each.json["name"] == name]

            # A frame that a service worker asks for anew is like a link that a script follows.
            await until(lambda: calls() or address(name) in refused, 60)
            return any("Cookie" in each.headers for each in calls())

        with_cookie = []
        for number, (worker, answer) in enumerate(WORKERS.items()):
            async with each_browser.tab() as tab:
                await tab.goto(url)
                await tab.evaluate("document.cookie = 'session=1'")
                if answer:
                    script = f"onactivate = () => clients.claim(); onfetch = (event) => event.respondWith({answer})"
                    await tab.evaluate(f'navigator.serviceWorker.register("?script={urllib.parse.quote(script)}")')
                    await tab.becomes("navigator.serviceWorker.controller !== null")
                for index, (kind, markup) in enumerate(MARKUP.items()):
                    name = f"{number}-{index}"
                    html = json.dumps(markup.format(address(name)))
                    await tab.evaluate(f"document.body.innerHTML = {html}; document.querySelector('#click')?.click()")
                    if await has_cookie(name):
                        with_cookie.append((worker, kind))
                await tab.evaluate(f"window.source = new EventSource('{address(str(number))}')")
                assert await has_cookie(str(number)), worker
        assert with_cookie == []


async def test_a_page_of_another_origin_sends_its_cookie_with_credentials(serve_http, tab):
    app = FastAPI()
    app.add_route("/site", page_or_worker)
    async with Site().running() as site, running_app(app) as origin:
        site.answers["connect"] = {"disconnect": {"code": 4500, "reason": "enough"}}
        backend = Backend(secret="s" * 20, connect=site.url("connect"), cookies=["session"], timeout=30)
        served = await serve_http(backend=backend, tokens=None, command_timeout=60, origins=[origin])
        await tab.goto(f"{origin}/site")
        await tab.evaluate("document.cookie = 'session=1'; window.refusals = 0")
        events = f"http://127.0.0.1:{served.port}/connection/events?channel=room:A"
        for number, with_credentials in enumerate(("false", "true"), 1):
            source = f"new EventSource('{events}', {{ withCredentials: {with_credentials} }})"
            await tab.evaluate(f"{source}.addEventListener('zzol:refused', () => refusals += 1)")
            await tab.becomes("refusals", number)
        assert ["Cookie" in each.headers for each in site.seen] == [False, True]
