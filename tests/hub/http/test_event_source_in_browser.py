"""Pages in Chromium and Firefox: a plain ``EventSource``, the hub's script, htmx's SSE extension and centrifuge-js."""

import asyncio
import contextlib
import json
import time

import pytest
from fastapi import FastAPI, Response
from fastapi.responses import HTMLResponse

from loadtest.harness.proxy import HOST, TcpProxy
from tests.support.http_clients import running_app
from tests.support.hub import TOKENS, add
from tests.support.node import installed
from tests.support.waiting import until
from zzol_relay.hub.http import event_format

pytestmark = [pytest.mark.browsers, pytest.mark.slow]

PLAIN = """
function listen(token, since = "") {
  const query = new URLSearchParams({ channel: "room:ABCD", token, since });
  const source = new EventSource(`/connection/events?${query}`);
  source.onmessage = (e) => show(JSON.parse(e.data));
  source.addEventListener("zzol:reload", () => location.reload());
  source.addEventListener("zzol:expired", async (e) => listen(await getToken(), e.lastEventId));
}
"""
WITH_EXTENSION = """
<div hx-ext="sse" sse-connect="/connection/events?channel=room:ABCD&format=html">
  <div hx-get="/messages" hx-trigger="sse:zzol:reload" hx-target="#messages"></div>
  <ul id="messages" sse-swap="said" hx-swap="beforeend"></ul>
</div>
"""
WITH_SCRIPT = """
<a id="download" href="/download">download</a>
<script src="/connection/events.js"></script>
<script>
  // A phone's clock goes on while it sleeps.
  let slept = 0;
  const now = Date.now;
  Date.now = () => now() + slept;
  let errors = 0;
  let isSubscribed = false;
  const source = new ZzolEventSource("/connection/events?channel=room:ABCD&since=0");
  source.onmessage = (e) => show(JSON.parse(e.data));
  source.addEventListener("error", () => errors += 1);
  source.addEventListener("zzol:subscribed", () => isSubscribed = true);
</script>
"""
SPY = """<script>
  window.shown = [];
  window.show = (data) => shown.push(data);
  window.sources = [];
  window.pings = 0;
  window.EventSource = class extends EventSource {
    constructor(...all) {
      super(...all);
      sources.push(this);
      this.addEventListener("zzol:ping", () => pings += 1);
    }
  };
</script>"""
SHOWN = "[...document.querySelectorAll('#messages li')].map((each) => each.textContent)"
SHOWN_WITHOUT_WAITING = "if (sources.at(-1).readyState == EventSource.CONNECTING) slept += 3000; shown"
"""Time flies while the script waits for an answer. The browser may try idle connections that are silent too."""
AFTER_A_CHECK = "new Promise((resolve) => setTimeout(resolve, 1100))"
"""The script looks at its line once a second."""


def scripts(*paths):
    return "".join(f"<script>{installed(f'node_modules/{path}').read_text()}</script>" for path in paths)


@pytest.fixture
async def visit(serve_http, tab, monkeypatch):
    """``await visit(html, **options)`` starts a hub, and opens the page. ``served.line`` is the proxy between them."""
    monkeypatch.setattr(event_format, "SHORT_RETRY_MS", (50, 50))
    monkeypatch.setattr(event_format, "LONG_RETRY_MS", (50, 50))

    async def visit(html, *, knows_pings=True, **options):
        served = await serve_http(**options)

        async def hub(scope, receive, send):
            if not knows_pings:
                scope["query_string"] = scope["query_string"].replace(b"zzol-ping", b"unknown")
            await served.hub.http(scope, receive, send)

        app = FastAPI()
        app.get("/page")(lambda: HTMLResponse(SPY + html))
        app.get("/messages")(lambda: HTMLResponse("<li>loaded again</li>"))
        app.get("/download")(lambda: Response("text", headers={"content-disposition": "attachment; filename=a.txt"}))
        app.mount("/", hub)
        url = await stack.enter_async_context(running_app(app))
        served.line = stack.enter_context(TcpProxy(HOST, int(url.rpartition(":")[2])))
        await tab.goto(f"http://{HOST}:{served.line.port}/page")
        return served

    async with contextlib.AsyncExitStack() as stack:
        yield visit


async def test_a_page_outlasts_a_refusal_and_its_token_but_not_a_kick(visit, tab, redis_client, monkeypatch):
    served = await visit(f"<script>{PLAIN}</script>", ping_interval=0.4, refresh_grace=0.01)
    await tab.evaluate("window.getToken = () => new Promise((resolve) => window.giveToken = resolve); null")
    await tab.evaluate(f"listen('{TOKENS.issue('ann', allow=['room'])}')")
    await until(lambda: served.hub.members("room:ABCD"), 60)

    # It has had no event yet, and is turned away several times.
    await served.hub.drain()
    add(redis_client, "ABCD", "line\nid: 1", 2)
    await until(lambda: served.refused().count("draining") >= 2, 60)
    served.hub.draining = False
    await tab.becomes("shown.length", 2)

    with monkeypatch.context() as later:
        later.setattr(TOKENS, "_now", lambda: time.time() + 7200)
        await served.hub.refresh("ann", until=time.time() + 1)
        await tab.becomes("window.giveToken && sources[0].readyState == EventSource.CLOSED")
    add(redis_client, "ABCD", 3)
    await tab.evaluate(f"giveToken('{TOKENS.issue('ann', allow=['room'])}')")
    await tab.becomes("shown.length", 3)

    await served.hub.disconnect("ann")
    await tab.becomes("sources[1].readyState == EventSource.CLOSED")
    assert await tab.evaluate("[shown, pings]") == [["line\nid: 1", 2, 3], 0]
    await until(lambda: len(served.hub) == 0)

    await tab.evaluate("listen('wrong'); sources[2].onopen = () => show('open'); null")
    await tab.becomes("sources[2].readyState == EventSource.CLOSED && shown.at(-1)", "open")


async def test_htmx_inserts_html_loads_again_and_stays_away(visit, tab, redis_client):
    served = await visit(scripts("htmx.org/dist/htmx.min.js", "htmx-ext-sse/sse.js") + WITH_EXTENSION, tokens=None)
    await until(lambda: served.hub.members("room:ABCD"), 60)

    add(redis_client, "ABCD", "<li>of another type</li>")
    add(redis_client, "ABCD", {"text": "<li>of a user</li>"}, "<li>one\n\ntwo</li>", type="said")
    await tab.becomes(SHOWN, ["one\n\ntwo"])
    redis_client.flushall()
    await tab.becomes(SHOWN, ["loaded again"])

    await tab.evaluate("document.body.addEventListener('htmx:sseError', (e) => window.source = e.detail.source)")
    (client,) = served.hub.clients
    client.disconnect()
    await tab.becomes("'source' in window")
    # htmx would have opened a new one after half a second.
    await asyncio.sleep(1)
    assert (await tab.evaluate("source.readyState == EventSource.CONNECTING"), len(served.hub)) == (True, 0)


async def test_the_script_leaves_a_silent_line(visit, tab, redis_client):
    served = await visit(WITH_SCRIPT, tokens=None, ping_interval=0.2, ping_timeout=1)
    add(redis_client, "ABCD", 1)
    await tab.becomes("shown", [1])
    served.line.forget_connections()
    add(redis_client, "ABCD", 2, 3)
    await tab.becomes(SHOWN_WITHOUT_WAITING, [1, 2, 3])
    assert await tab.evaluate("errors") > 0


async def test_the_script_leaves_a_line_that_is_silent_from_its_start(visit, tab, redis_client):
    served = await visit(WITH_SCRIPT, tokens=None, knows_pings=False)
    add(redis_client, "ABCD", 1)
    await tab.becomes("shown", [1])
    connections = served.line.connections
    served.line.stall()
    served.line.cut()
    await until(lambda: served.line.connections > connections, 60)
    await tab.becomes("errors > 0")
    served.line.forget_connections()
    served.line.heal()
    add(redis_client, "ABCD", 2)
    await tab.becomes(SHOWN_WITHOUT_WAITING, [1, 2])


@pytest.mark.parametrize("knows_pings", [True, False])
async def test_the_script_keeps_a_quiet_line(visit, tab, knows_pings):
    await visit(WITH_SCRIPT, tokens=None, knows_pings=knows_pings, ping_interval=0.2, ping_timeout=600)
    await tab.becomes("isSubscribed")
    # With pings, twice 500 s are too much only if the pings between them do not count.
    for _ in range(2):
        await tab.evaluate("slept += 500_000; pings = 0")
        await tab.becomes("pings > 0", knows_pings)
    await tab.evaluate(AFTER_A_CHECK)
    assert await tab.evaluate("[sources.length, errors, shown]") == [1, 0, []]


async def test_the_script_outlasts_a_link_to_a_download(visit, tab, redis_client):
    await visit(WITH_SCRIPT, tokens=None, knows_pings=False)
    add(redis_client, "ABCD", 1)
    await tab.becomes("shown", [1])
    await tab.evaluate("download.click()")
    await tab.evaluate(AFTER_A_CHECK)
    add(redis_client, "ABCD", 2)
    await tab.becomes("shown", [1, 2])


@pytest.mark.parametrize("transport", ["http_stream", "sse"])
async def test_centrifuge_falls_back(visit, tab, redis_client, transport):
    served = await visit(scripts("centrifuge/dist/centrifuge.js"), tokens=None)
    endpoints = [
        {"transport": "websocket", "endpoint": f"ws://{HOST}:{served.line.port}/blocked"},
        {"transport": transport, "endpoint": f"/connection/{transport}"},
    ]
    await tab.evaluate(f"""
        const client = new Centrifuge({json.dumps(endpoints)}, {{ emulationEndpoint: "/emulation" }});
        client.newSubscription("room:ABCD").on("publication", (each) => show(each.data)).subscribe();
        client.connect();
    """)
    await until(lambda: served.hub.members("room:ABCD"), 60)
    add(redis_client, "ABCD", 1, 2)
    await tab.becomes("shown", [1, 2])
