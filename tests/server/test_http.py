"""What the server adds to uvicorn's protocol with the parser in C."""

import asyncio
import contextlib
import socket
import tracemalloc

import pytest
import uvloop

from tests.server.raw_http import NoHub, post
from tests.support.waiting import until
from zzol_relay.server.listener import Listener


@pytest.mark.parametrize(
    "body", [b"Content-Length: 3\r\n\r\n[1]", b"Transfer-Encoding: chunked\r\n\r\n3\r\n[1]\r\n0\r\n\r\n"]
)
async def test_an_offer_of_http2_loses_neither_the_body_nor_the_next_request(talk, body):
    reader, writer = await talk()
    writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n" + body + post(2))
    assert (await reader.readuntil(b"]")).endswith(b"[1]")
    assert (await reader.readuntil(b"]")).endswith(b"[2]")


async def test_a_request_without_a_host_is_served_as_it_was_sent(talk):
    reader, writer = await talk()
    writer.write(b"POST / HTTP/1.1\r\nContent-Length: 3\r\n\r\n[1]")
    assert (await reader.readuntil(b"]")).endswith(b"[1]")
    (connection,) = talk.listener.server_state.connections
    assert connection.scope["headers"] == [(b"content-length", b"3")]


@pytest.mark.extended
@pytest.mark.parametrize(
    "start",
    [b"GET /", b"GET / HTTP/1.1\r\nCookie: ", b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nTrailer: "],
)
async def test_a_head_that_does_not_end_is_refused(talk, start):
    reader, writer = await talk()
    writer.write(start)
    answer = asyncio.create_task(reader.read(12))
    with contextlib.suppress(ConnectionError):
        for _ in range(1000):
            if not answer.done():
                writer.write(b"x" * 1000)
                await asyncio.sleep(0)
        assert await answer == b"HTTP/1.1 400"


async def test_requests_in_a_row_are_not_read_faster_than_they_are_answered(talk):
    reader, writer = await talk()
    writer.write(post(0))
    await reader.readuntil(b"]")
    (connection,) = talk.listener.server_state.connections
    waiting_at_reads, read = [], connection._parse
    connection._parse = lambda data: waiting_at_reads.append(len(connection.pipeline)) or read(data)
    for number in range(200):
        writer.write(post(3 * number) + post(3 * number + 1) + post(3 * number + 2))
        await asyncio.sleep(0)
    for number in range(600):
        assert (await reader.readuntil(b"]")).endswith(b"[%d]" % number)
    assert max(waiting_at_reads) == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    "request_",
    [post(1), b"GET / HTTP/1.1\r\n\r\n", b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"],
    ids=["post", "get", "chunked"],
)
async def test_requests_that_wait_take_little_more_memory_than_their_bytes(talk, request_):
    reader, _ = await talk()
    await until(lambda: talk.listener.server_state.connections)
    (connection,) = talk.listener.server_state.connections
    count = 60_000 // len(request_)
    tracemalloc.start()
    try:
        connection.data_received(request_ * count)
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held < 3 * 60_000
    for _ in range(count):
        await reader.readuntil(b"HTTP/1.1 200")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("head", "reason"),
    [
        (b"GET / HTTP/1.1\r\nCookie: %b\r\n\r\n" % (b"x" * 70_000), "over 65536 bytes"),
        (b"GET /%b HTTP/1.1\r\n\r\n" % (b"x" * 70_000), "over 65536 bytes"),
        (b"GET / HTTP/1.1\r\n%b\r\n" % (b"ab: cd\r\n" * 1000), "over 256 headers"),
        (b"GET / HTTP/1.1\r\n%b" % (b"ab: cd\r\n" * 1000), "over 256 headers"),
        (b"GET / HTTP/1.1\r\nHost: x\r\nhost: y\r\n\r\n", "more than one Host"),
    ],
    ids=["headers", "address", "many", "many without end", "hosts"],
)
async def test_a_wrong_head_is_refused_with_its_reason_also_if_it_comes_in_one_read(talk, caplog, head, reason):
    reader, _ = await talk()
    await until(lambda: talk.listener.server_state.connections)
    (connection,) = talk.listener.server_state.connections
    connection.data_received(head)
    assert await asyncio.wait_for(reader.read(12), 30) == b"HTTP/1.1 400"
    assert reason.encode() in await reader.read()
    assert reason in caplog.text
    assert talk.scopes == []


async def test_no_route_gets_trailers_as_headers(talk):
    reader, writer = await talk()
    trailers = b"X-API-Key: k\r\nX-Forwarded-For: 192.0.2.1\r\n"
    writer.write(b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nHost: x\r\n\r\n3\r\n[1]\r\n0\r\n%b\r\n" % trailers)
    await reader.readuntil(b"[1]")
    (scope,) = talk.scopes
    assert (sorted(dict(scope["headers"])), scope["client"][0]) == ([b"host", b"transfer-encoding"], "127.0.0.1")


async def test_a_bare_line_feed_ends_a_header_but_no_chunk(talk):
    """Proxies disagree about the second, so it could smuggle a request past them."""
    reader, writer = await talk()
    for number in range(2):
        writer.write(post(number).replace(b"\r\n", b"\n"))
        assert (await reader.readuntil(b"]")).endswith(b"[%d]" % number)
    writer.write(b"POST / HTTP/1.1\nHost: x\nTransfer-Encoding: chunked\n\n3\n[1]\r\n0\r\n\r\n")
    assert await reader.read(12) == b"HTTP/1.1 400"


@pytest.mark.extended
@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
async def test_line_ends_may_be_split_between_reads_and_the_body_keeps_its_own(talk, end):
    reader, _ = await talk()
    await until(lambda: talk.listener.server_state.connections)
    (connection,) = talk.listener.server_state.connections
    request = end.join((b"POST / HTTP/1.1", b"Host: x", b"Content-Length: 6", b"", b"\n[\n\n1]"))
    for cut in range(1, len(request)):
        for part in filter(None, (request[:cut], request[cut : cut + 1], request[cut + 1 :])):
            connection.data_received(part)
        assert (await reader.readuntil(b"]")).endswith(b"\r\n\r\n\n[\n\n1]")


def test_an_iteration_of_the_loop_accepts_several_connections():
    """uvloop takes one from each listening socket. With long iterations, probes would wait behind all who knock."""

    async def iterations_for(count):
        listener, iterations = Listener(None, NoHub(), http_timeout=600, local_pages=False), 0
        with contextlib.ExitStack() as stack:
            bound = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            serving = asyncio.create_task(listener.serve([bound]))
            await until(lambda: listener.started)
            for _ in range(count):
                stack.enter_context(socket.create_connection(bound.getsockname()))
            while len(listener.server_state.connections) < count:
                iterations += 1
                await asyncio.sleep(0)
            listener.should_exit = True
            await serving
        return iterations

    assert uvloop.run(iterations_for(80)) < 20
