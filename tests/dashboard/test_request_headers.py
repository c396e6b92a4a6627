"""The dashboard refuses a head that it cannot trust, whichever server has let it pass."""

import asyncio

import pytest

from tests.support.http_clients import UVICORN_PASSES_TRAILERS, running_app, status_of

CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n0\r\n"


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        (CHUNKED + b"Authorization: Bearer x\r\n", 411 if UVICORN_PASSES_TRAILERS else 200),
        (CHUNKED + b"X-Forwarded-For: 192.0.2.1\r\n", 411 if UVICORN_PASSES_TRAILERS else 200),
        (CHUNKED + b"X-Checksum: 1\r\n", 200),
        (b"Host: y\r\n", 400),
        (b"X-Long: %b\r\n" % (b"x" * 70_000), 400),
    ],
    ids=["token", "address", "harmless", "hosts", "large"],
)
async def test_trailers_two_hosts_and_a_large_head(sqlite_engine, make_relay, fields, status):
    relay = await asyncio.to_thread(make_relay, sqlite_engine, start=False)
    async with running_app(relay.dashboard(no_auth=True)) as url:
        request = b"GET /audit HTTP/1.1\r\nHost: x\r\n%b\r\n" % fields
        assert await status_of(int(url.rpartition(":")[2]), request) == status
