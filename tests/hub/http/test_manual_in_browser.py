"""The pages of docs/clients/http.md in both browsers, with the back/forward cache, behind nginx and a recycling
gunicorn."""

import asyncio
import re
import signal

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support.balancers import balancer
from tests.support.node import installed
from tests.support.outbox import execute
from tests.support.pages import Page
from tests.support.waiting import until
from tests.support.web import answers
from zzol_relay import Stream
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.browsers, pytest.mark.slow, pytest.mark.timeout(300)]

GUNICORN = "from gunicorn.app.wsgiapp import run; run()"
PROXY = {
    "location / {\n            return 404;": "location / { proxy_pass http://hubs;",
    # Like other proxies: a 502 while no hub is up, and only six connections for a browser.
    "error_page 502 504 = @come_back;": "",
    " http2;": ";",
    # Log the status 406 too.
    "~/.*50[24] 1;": "~/.*50[24] 1; ~/406$ 1;",
}
SHOWN = "[...document.querySelectorAll('#messages li')].map((each) => each.textContent)"


class Site:
    def __init__(self, run_child, engine, relay, redis_url):
        self.port = free_port()
        self.engine = engine
        self.relay = relay
        self.messages = []
        (command,) = [each for each in Page("reference/hub-reference.md").commands if each.startswith("gunicorn")]
        command = command.replace("app:app", "tests.hub.http.site_of_the_manual:app")
        # One worker saves time. It is replaced several times in each test.
        command = re.sub(r"--workers .*", f"--max-requests 8 --timeout 600 --preload -b 127.0.0.1:{self.port}", command)
        env = {
            "DATABASE_URL": str(engine.url),
            "ZZOL_REDIS_URL": redis_url,
            "NODE_PATH": str(installed("node_modules")),
        }
        self._run = lambda: run_child(GUNICORN, *command.split()[1:], **env)

    async def start(self):
        self.child = self._run()
        await asyncio.to_thread(answers, self.child, self.port)

    async def stop(self):
        if self.child.running:
            self.child.kill(signal.SIGTERM)
            await asyncio.to_thread(self.child.wait, 60)

    def say(self):
        self.messages.append(f"message {len(self.messages) + 1}")
        with Session(self.engine) as session, session.begin():
            session.execute(text("INSERT INTO message VALUES (:text)"), {"text": self.messages[-1]})
            self.relay.record(session, "room:ABCD", "said", f"<li>{self.messages[-1]}</li>")
        self.relay.run_once()


@pytest.fixture
async def site(run_child, sqlite_engine, make_relay, redis_server):
    relay = make_relay(sqlite_engine, [Stream(name="room", durable=True)], worker=False, mode="polling")
    execute(sqlite_engine, "CREATE TABLE message (text TEXT)")
    execute(sqlite_engine, "CREATE TABLE switch (name TEXT)")
    site = Site(run_child, sqlite_engine, relay, redis_server.url)
    await site.start()
    yield site
    await site.stop()


@pytest.fixture
def proxy(site, tmp_path):
    # nginx tries the next one if a worker stops just when a request comes.
    with balancer("nginx", tmp_path, [site.port] * 3, PROXY) as proxy:
        yield proxy


@pytest.mark.parametrize("kind", ["plain", "htmx.org", "htmx-4"])
async def test_a_page_stays_exact(site, proxy, tab, redis_client, kind):
    async def is_live_at(number):
        await tab.becomes("document.querySelector('h1')?.textContent", str(number))
        site.say()
        await tab.becomes(SHOWN, site.messages)

    site.say()
    if kind == "plain":
        execute(site.engine, "INSERT INTO switch VALUES ('old token')")
    await tab.goto(f"{proxy.url}/{kind}/1")
    await is_live_at(1)

    # More pages than the browser has connections.
    for number in range(2, 9):
        await tab.evaluate("setTimeout(() => document.querySelector('#next').click())")
        await is_live_at(number)
    for step, number in (("back", 7), ("back", 6), ("forward", 7)):
        await tab.evaluate(f"setTimeout(() => history.{step}())")
        await is_live_at(number)
    assert await tab.evaluate("isFromCache") == (kind == "plain" and tab.caches_listening_pages)
    await until(lambda: site.child.errors.count("Booting worker") > 1)

    # A page that is in the cache is not present, and catches up when it is shown again.
    presence = "fetch('/present').then((answer) => answer.json())"
    await tab.becomes(presence, 1)
    await tab.evaluate("dispatchEvent(new PageTransitionEvent('pagehide', {persisted: true}))")
    assert await tab.evaluate("sources.every((each) => each.readyState == EventSource.CLOSED)")
    await tab.becomes(presence, 0)
    site.say()
    await tab.evaluate("dispatchEvent(new PageTransitionEvent('pageshow', {persisted: true}))")
    await is_live_at(7)

    await site.stop()
    site.say()
    await until(lambda: "/connection/events 502" in proxy.log, 60)
    await site.start()
    await is_live_at(7)

    # The hub cannot recover what the cleanup has deleted, so the state is loaded again. Events go on meanwhile.
    await site.stop()
    site.say()
    execute(site.engine, "DELETE FROM zzol_outbox_event")
    redis_client.flushall()
    if kind != "plain":
        execute(site.engine, "INSERT INTO switch VALUES ('failing page')")
    await site.start()
    for _ in range(10):
        site.say()
        await asyncio.sleep(0.3)
    await is_live_at(7)


@pytest.mark.parametrize("kind", ["htmx.org", "htmx-4"])
async def test_a_posted_link_cannot_make_htmx_insert_events_as_html(site, proxy, tab, kind):
    with Session(site.engine) as session, session.begin():
        site.relay.record(session, "room:OTHER", "said", {"text": "<img src=x onerror=window.ran=1>"})
    site.relay.run_once()
    await tab.goto(f"{proxy.url}/{kind}/1")
    token = await tab.evaluate("fetch('/token').then((answer) => answer.json())")
    site.messages.append("link")
    with Session(site.engine) as session, session.begin():
        link = f'<li><a id="posted" href="/connection/events?channel=room:OTHER&since=0&token={token}">link</a></li>'
        site.relay.record(session, "room:ABCD", "said", link)
    site.relay.run_once()
    await tab.becomes(SHOWN, site.messages)

    # htmx takes the link over in a timer of its own, which comes before this one.
    await tab.evaluate("setTimeout(() => document.querySelector('#posted').click(), 100)")
    await until(lambda: "/connection/events 406" in proxy.log, 90)
