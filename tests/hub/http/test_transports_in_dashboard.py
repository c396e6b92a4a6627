"""The dashboard shows how each client is connected."""

import asyncio
import re

from tests.support.dashboard import PASSWORD, Visitor
from tests.support.dashboard import served as serving_app
from tests.support.waiting import until


async def test_the_page_of_a_room_names_each_transport(serve_http, http):
    served = await serve_http(tokens=None)
    url = f"http://127.0.0.1:{served.port}/connection"
    commands = '{"id":1,"connect":{}}\n{"id":2,"subscribe":{"channel":"room:A"}}'
    await served.peer("A")

    def read_page():
        with serving_app(served.relay.dashboard(password=PASSWORD)) as port:
            visitor = Visitor(port)
            visitor.log_in()
            return visitor.get("/websockets/room?channel=room:A").text

    async with (
        http.post(f"{url}/http_stream", data=commands),
        http.post(f"{url}/sse", data=commands),
        http.get(f"{url}/events?channel=room:A"),
    ):
        await until(lambda: len(served.relay.clients.members("room:A")) == 4)
        page = await asyncio.to_thread(read_page)
    shown = re.findall(r'data-label="Transport">([^<]*)<', page)
    assert sorted(shown) == ["EventSource", "HTTP stream", "SSE", "WebSocket"]
