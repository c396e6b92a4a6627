"""Who gets into the dashboard if it has fewer passwords, the application's own login, or no login."""

from typing import Any

import pytest

from tests.support.dashboard import READONLY
from tests.support.databases import ON_ONE_DATABASE
from zzol_relay.dashboard import Viewer

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

NO_SECRETS = {"password": None, "readonly_password": None, "token": None}


def test_a_secret_that_is_not_set_lets_nobody_in(visit):
    visitor = visit(readonly_password=None, token=None)
    assert visitor.log_in("").status == 401
    assert visitor.get("/", Authorization="Bearer").status in (303, 401)


@pytest.mark.extended
def test_the_applications_own_login_may_be_async_and_must_return_a_viewer(visit):
    async def auth(request: Any) -> Any:
        return {"bob": Viewer("bob"), "eve": False}.get(request.headers.get("x-user"))

    visitor = visit(auth=auth, **NO_SECRETS)
    assert visitor.get("/").status == 401
    assert visitor.get("/", X_User="eve").status == 401
    assert visitor.get("/login").status == 404
    assert "bob" in visitor.get("/", X_User="bob").text


def test_without_a_login_only_known_host_names_are_answered(visit):
    """Otherwise a foreign site could point its own name to loopback and use the visitor's browser."""
    visitor = visit(no_auth=True, hosts=("localhost", "127.0.0.1", "::1"), **NO_SECRETS)
    for host in ("localhost", "127.0.0.1:80", "[::1]:80", "LOCALHOST:1"):
        assert visitor.get("/", Host=host).status == 200, host
    for host in ("evil.example", "127.0.0.1.evil.example", ""):
        assert visitor.get("/", Host=host).status == 421, host


@pytest.mark.extended
def test_a_readonly_viewer_can_log_out(visit):
    visitor = visit()
    visitor.log_in(READONLY)
    assert visitor.post("/logout", {}).place == "/login"
