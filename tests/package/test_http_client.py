"""The client talks to its one address, and bounds what it waits for and what it reads."""

import asyncio
import socket

import pytest
from aiohttp import web

from zzol_relay import ConfigurationError
from zzol_relay.http_client import Endpoint, NoAnswerError, checked_url


@pytest.fixture
async def site():
    """Makes an endpoint for a path of a server. ``site.seen`` has the requests."""
    seen, endpoints, ended = [], [], asyncio.Event()

    async def answer(request):
        seen.append(request)
        if request.path == "/hang":
            await ended.wait()
        if request.path == "/drop":
            request.transport.abort()
        if request.path == "/moved":
            return web.Response(status=307, headers={"Location": "/elsewhere"})
        return web.Response(body=await request.read(), headers={"Set-Cookie": "user=ann"})

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()

    def endpoint(path, timeout=30, host="localhost", **options):
        url = f"http://{host}:{runner.addresses[0][1]}{path}"
        endpoints.append(Endpoint("url", url, timeout=timeout, connections=2, **options))
        return endpoints[-1]

    endpoint.seen = seen
    yield endpoint
    ended.set()
    for each in endpoints:
        await each.close()
    await runner.cleanup()


@pytest.fixture
def closed_port():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


async def test_it_takes_no_redirect_no_cookie_and_no_proxy(site, closed_port, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{closed_port}")
    monkeypatch.setenv("no_proxy", "")
    echo = site("/echo")
    assert [(await echo.post(b"[1]")).body, (await echo.get()).status] == [b"[1]", 200]
    assert (await site("/moved").post(b"1")).status == 307
    assert [(one.path, one.cookies) for one in site.seen] == [("/echo", {}), ("/echo", {}), ("/moved", {})]


async def test_a_long_answer_is_cut(site):
    echo = site("/echo", max_answer=5)
    answers = [await echo.post(body) for body in (b"12345", b"123456" * 100_000, b"1")]
    assert [(one.body, one.cut) for one in answers] == [(b"12345", False), (b"12345", True), (b"1", False)]


async def test_an_error_says_whether_the_request_was_sent_and_keeps_secrets(site, closed_port):
    down = Endpoint("url", f"http://me:secret@127.0.0.1:{closed_port}/secret", timeout=30, connections=1)
    for endpoint, sent, text in (
        (down, False, "Connection refused"),
        (site("/drop?secret"), True, "failed"),
        # A thread would have to look a name up within that time.
        (site("/hang?secret", timeout=0.5, host="127.0.0.1"), True, "within 0.5 s"),
    ):
        with pytest.raises(NoAnswerError, match=text) as caught:
            await endpoint.post(b"1")
        assert (caught.value.sent, "secret" in str(caught.value)) == (sent, False)
    await down.close()


def test_addresses_are_checked():
    assert checked_url("url", ' "HTTPS://[::1]:3000/a?b"\n') == "HTTPS://[::1]:3000/a?b"
    for wrong in ("", "backend:3000", "ftp://a", "http://", "http://a:b/", "http://a b/", "http://a..b", "http://[", 3):
        with pytest.raises(ConfigurationError, match="url is not an HTTP address"):
            checked_url("url", wrong)
