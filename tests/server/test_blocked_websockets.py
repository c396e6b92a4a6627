"""Chromium behind an nginx that refuses WebSockets, and takes turns between two servers."""

import contextlib
import itertools

import pytest
from playwright.sync_api import sync_playwright
from sqlalchemy.orm import Session

from tests.support.balancers import balancer
from tests.support.browser import launch_options
from tests.support.databases import ON_ONE_DATABASE
from tests.support.node import installed
from tests.support.server import Server, token
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.embedded import free_port

pytestmark = [pytest.mark.browsers, ON_ONE_DATABASE]

CONFIG = """
http_transports = true
[streams.room]
publish = "user"
[streams.chat]
durable = true
"""
NGINX = {"proxy_set_header Upgrade $http_upgrade;": "return 403;", " if=$hub_failed": ""}
CLIENTS = """
(token) => {
  window.got = {};
  window.rooms = {};
  const channels = ["room:A", "chat:A"];
  const listsOf = (name) => got[name] = Object.fromEntries(channels.map((channel) => [channel, []]));

  for (const fallback of ["http_stream", "sse"]) {
    const lists = listsOf(fallback);
    const client = new Centrifuge([
      { transport: "websocket", endpoint: `wss://${location.host}/connection/websocket` },
      { transport: fallback, endpoint: `${location.origin}/connection/${fallback}` },
    ], { token, maxReconnectDelay: 1000 });
    for (const channel of channels) {
      const subscription = client.newSubscription(channel, { maxResubscribeDelay: 1000 });
      subscription.on("publication", ({ data }) => lists[channel].push(data));
      subscription.on("subscribed", ({ recovered }) => recovered || lists[channel].push("load"));
      subscription.subscribe();
    }
    rooms[fallback] = client.getSubscription("room:A");
    client.connect();
  }

  const lists = listsOf("events");
  const source = new EventSource(`/connection/events?channel=room:A&channel=chat:A&format=full&token=${token}`);
  const on = (name, handle) => source.addEventListener(name, (event) => handle(JSON.parse(event.data)));
  on("message", ({ channel, data }) => lists[channel].push(data));
  on("zzol:subscribed", ({ channel }) => lists[channel].length || lists[channel].push("load"));
  on("zzol:reload", ({ channel }) => lists[channel].push("load"));
}
"""
TAP = """
async ([client, number]) => {
  await rooms[client].ready(60000);
  await rooms[client].publish(number);
}
"""


@pytest.fixture
def serve_on(server_env, tmp_path):
    config = tmp_path / "relay.toml"
    config.write_text(CONFIG)
    with contextlib.ExitStack() as exits:
        yield lambda port: exits.enter_context(
            Server("--migrate", "--config", str(config), f"--port={port}", **server_env)
        )


def test_clients_tap_and_recover_while_a_server_is_killed_and_redis_is_emptied(
    serve_on, engine, make_relay, redis_client, tmp_path
):
    ports = [free_port(), free_port()]
    # The second server comes later, so all clients are at the first one when that is killed.
    first = serve_on(ports[0])
    relay = make_relay(engine, [Stream(name="room"), Stream(name="chat", durable=True)])
    expected = {"room:A": ["load"], "chat:A": ["load"]}
    numbers = itertools.count(1)
    secret = token(allow=["room", "chat"])

    def record(*channels):
        with Session(engine) as session, session.begin():
            for channel in channels:
                expected[channel].append(next(numbers))
                relay.record(session, channel, "counted", expected[channel][-1])

    def all_have_everything():
        wanted = dict.fromkeys(("http_stream", "sse", "events"), expected)
        try:
            wait_until(lambda: page.evaluate("got") == wanted, 60)
        finally:
            assert page.evaluate("got") == wanted

    def tap():
        for client in ("http_stream", "http_stream", "sse", "sse"):
            expected["room:A"].append(next(numbers))
            page.evaluate(TAP, [client, expected["room:A"][-1]])
        all_have_everything()

    def taps_reach_the_second_server():
        tap()
        return f"/emulation 204 hubs: 127.0.0.1:{ports[1]} " in proxy.log

    with balancer("nginx", tmp_path, ports, NGINX) as proxy, sync_playwright() as playwright:
        page = playwright.chromium.launch(**launch_options()).new_page(ignore_https_errors=True)
        page.goto(proxy.url)
        page.add_script_tag(path=installed("node_modules/centrifuge/dist/centrifuge.js"))
        page.evaluate(CLIENTS, secret)
        all_have_everything()
        assert "GET /connection/websocket 403" in proxy.log

        serve_on(ports[1])
        wait_until(taps_reach_the_second_server, 60)

        first.kill()
        record("room:A", "chat:A", "room:A", "chat:A")
        all_have_everything()
        tap()

        # Only the ordinary channel must be loaded again.
        redis_client.flushall()
        record("chat:A", "chat:A")
        expected["room:A"].append("load")
        all_have_everything()
        tap()
        record("room:A", "chat:A")
        all_have_everything()
        assert secret not in proxy.log
