import aiohttp
import pytest


@pytest.fixture
async def http():
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector, read_bufsize=1 << 20) as session:
        yield session


@pytest.fixture
def serve_http(serve):
    """``serve`` with the HTTP transports. By default it has the listener of ``zzol-relay serve``."""

    async def serve_http(adapter="listener", settings=None, **options):
        return await serve(adapter, settings={"http_transports": True, **(settings or {})}, **options)

    return serve_http
