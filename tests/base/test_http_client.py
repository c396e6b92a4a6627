"""The client talks to its one address, and bounds what it waits for and what it reads."""

import asyncio
import itertools
import re
import socket
from base64 import b64encode
from contextlib import AsyncExitStack, closing, suppress

import pytest
from aiohttp import web

from tests.support.requirements import require_module
from tests.support.tls import Authority
from zzol_relay import ConfigurationError
from zzol_relay.base.http_client import Endpoint, NoAnswerError, checked_url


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


async def test_the_client_ignores_redirects_cookies_and_proxies(site, closed_port, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{closed_port}")
    monkeypatch.setenv("no_proxy", "")
    echo = site("/echo")
    assert [(await echo.post(b"[1]")).body, (await echo.get()).status] == [b"[1]", 200]
    assert (await site("/moved").post(b"1")).status == 307
    assert [(one.path, one.cookies) for one in site.seen] == [("/echo", {}), ("/echo", {}), ("/moved", {})]


async def test_a_long_answer_is_cut(site):
    echo = site("/echo", max_body_bytes=5)
    answers = [await echo.post(body) for body in (b"12345", b"123456" * 100_000, b"1")]
    assert [(one.body, one.truncated) for one in answers] == [(b"12345", False), (b"12345", True), (b"1", False)]


@pytest.mark.extended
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


@pytest.fixture
async def raw():
    """Makes an endpoint for a server that answers with these bytes, in turn. ``raw.heads`` has the requests' heads.

    An answer that is None closes the connection.
    """
    heads = []
    async with AsyncExitStack() as stack:

        async def endpoint(*answers, login="", timeout=30):
            turns = itertools.cycle(answers)

            async def serve(reader, writer):
                with closing(writer), suppress(asyncio.IncompleteReadError, OSError):
                    while True:
                        heads.append(await reader.readuntil(b"\r\n\r\n"))
                        await reader.readexactly(heads[-1].startswith(b"POST"))
                        if (answer := next(turns)) is None:
                            return
                        writer.write(answer)

            server = await stack.enter_async_context(await asyncio.start_server(serve, "127.0.0.1", 0))
            url = f"http://{login}127.0.0.1:{server.sockets[0].getsockname()[1]}/"
            made = Endpoint("url", url, timeout=timeout, connections=2)
            stack.push_async_callback(made.close)
            return made

        endpoint.heads = heads
        yield endpoint


def ok(*headers):
    return b"\r\n".join([b"HTTP/1.1 200 OK", *headers, b"Content-Length: 2", b"", b"{}"])


async def test_long_headers_and_many_headers_are_read(raw):
    endpoint = await raw(ok(b"Set-Cookie: " + b"x" * 60_000), ok(*[b"Link: x"] * 200))
    assert [(await endpoint.get()).body, (await endpoint.post(b"1")).body] == [b"{}", b"{}"]


async def test_a_header_beyond_the_limit_is_named(raw):
    endpoint = await raw(ok(b"Set-Cookie: " + b"secret" * 12_000))
    with pytest.raises(NoAnswerError, match="a header of more than 64 KiB") as caught:
        await endpoint.get()
    assert "secret" not in str(caught.value)


BROKEN = {
    "a body with 204": (b"HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n{}", 204),
    "chunks with 204": (b"HTTP/1.1 204\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n", 204),
    "too much body": (ok() + b"Notice: undefined index", 200),
    "a body that never ends": (b"HTTP/1.1 202 Accepted\r\nContent-Length: 9\r\n\r\n{}", 202),
    "broken chunks": (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{}\r\n", 200),
    "two lengths": (ok(b"Content-Length: 3"), 200),
    "an invalid header": (ok(b"no header"), 200),
    "a huge header": (ok(b"Link: " + b"x" * 300_000), 200),
    "early hints first": (b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n" + ok(b"no header"), 200),
    "a refusal": (b"HTTP/1.1 403 Forbidden\r\nno header\r\n\r\n" + ok(), 403),
}


@pytest.mark.parametrize("name", BROKEN)
async def test_the_status_counts_whatever_follows_it(raw, name, monkeypatch):
    monkeypatch.setattr("zzol_relay.base.http_client._BODY_TIMEOUT_SECONDS", 0.01)
    answer, status = BROKEN[name]
    endpoint = await raw(answer, b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n")
    assert [(await endpoint.notify(b"1", {})).status for _ in range(3)] == [status, 500, status]


@pytest.mark.extended
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_the_status_is_seen_through_tls_on_each_event_loop(loop, tmp_path, run_child):
    require_module(loop)
    authority = Authority(tmp_path)
    certificate = authority.issue()
    script = f"""
        import asyncio, ssl, {loop}
        from zzol_relay.base.http_client import Endpoint

        async def serve(reader, writer):
            for answer in ({ok()}, {ok(b"no header")}):
                await reader.readuntil(b"END")
                writer.write(answer)

        async def main():
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain("{certificate.cert}", "{certificate.key}")
            server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context, limit=2_000_000)
            url = "https://127.0.0.1:%d" % server.sockets[0].getsockname()[1]
            endpoint = Endpoint("url", url, timeout=30, connections=1)
            for _ in range(2):
                answer = await endpoint.notify(b"x" * 1_000_000 + b"END", dict())
                print(answer.status, answer.truncated)
            await endpoint.close()

        {loop}.run(main())
    """
    assert run_child(script, SSL_CERT_FILE=str(authority.ca)).output() == ["200 False", "200 True"]


async def test_an_answer_without_a_status_is_none(raw):
    endpoint = await raw(b"SSH-2.0-OpenSSH 200 OK\r\n")
    with pytest.raises(NoAnswerError, match="not valid HTTP"):
        await endpoint.notify(b"1", {})


async def test_only_a_notification_is_sent_again_if_an_old_connection_was_closed(raw):
    endpoint = await raw(ok(), None)
    assert [(await endpoint.notify(b"1", {})).status for _ in range(2)] == [200, 200]
    with pytest.raises(NoAnswerError):
        await endpoint.post(b"1")
    assert len(raw.heads) == 4


@pytest.mark.parametrize(
    ("login", "headers", "sent"),
    [
        ("me:p%40ss@", {}, b"Basic " + b64encode(b"me:p@ss")),
        ("me:p@ss@", {}, b"Basic " + b64encode(b"me:p@ss")),
        ("me@", {}, b"Basic " + b64encode(b"me:")),
        ("me:%E2%82%AC@", {}, b"Basic " + b64encode("me:€".encode())),
        ("me:ä@", {}, b"Basic " + b64encode("me:ä".encode())),
        ("me:pass@", {"authorization": "Bearer ann"}, b"Bearer ann"),
    ],
)
async def test_a_password_in_the_url_is_sent_unless_the_request_has_its_own(raw, login, headers, sent):
    endpoint = await raw(ok(), login=login)
    await endpoint.get(headers)
    await endpoint.post(b"1", headers)
    assert [re.findall(rb"(?i)\nauthorization: (.*)\r", head) for head in raw.heads] == [[sent], [sent]]
