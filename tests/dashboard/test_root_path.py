"""The mounted dashboard under ``FastAPI(root_path=...)``."""

import re

import pytest
from fastapi import FastAPI

from tests.support.dashboard import PASSWORD, Visitor, served
from zzol_relay import Relay


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:The `root_path` parameter is deprecated")
@pytest.mark.parametrize(
    ("root_path", "mount", "stripped"),
    [
        ("/api", "/outbox", "/api"),
        ("/api", "/outbox", ""),
        ("/api/", "/ops/outbox", "/api"),
        ("/", "/outbox", ""),
        ("/api", "", "/api"),
    ],
)
def test_pages_links_and_login_work_behind_a_proxy(sqlite_engine, cli_env, root_path, mount, stripped):
    relay = Relay(sqlite_engine, [], redis_url=cli_env["ZZOL_REDIS_URL"])
    app = FastAPI(root_path=root_path)
    app.mount(mount, relay.dashboard(password=PASSWORD))
    public = root_path.rstrip("/") + mount

    async def proxy(scope, receive, send):
        if scope["type"] == "http":
            scope = {**scope, "path": scope["path"].removeprefix(stripped)}
        await app(scope, receive, send)

    try:
        with served(proxy) as port:
            visitor = Visitor(port, public)
            assert visitor.get("/audit").headers["location"] == f"{public}/login?next=/audit"
            assert f"Path={public};" in visitor.log_in(PASSWORD).headers["set-cookie"]
            page = visitor.get("/audit")
            assert page.status == 200
            files = re.findall(f'"{public}(/static/[^"]+)"', page.text)
            assert {visitor.get(file).status for file in files} == {200}
            assert visitor.get("/nothing").status == 404
    finally:
        relay.stop()
