import pytest

from tests.support.http_clients import http_session
from tests.support.tabs import each_browser, tab  # noqa: F401 - fixtures


@pytest.fixture
async def http():
    """An HTTP client session."""
    async with http_session() as session:
        yield session


@pytest.fixture
def serve_http(http, serve):
    """``serve`` with the HTTP transports. By default it has the listener of ``zzol-relay serve``."""

    async def serve_http(adapter="listener", settings=None, **options):
        return await serve(adapter, settings={"http_transports": True, **(settings or {})}, **options)

    return serve_http
