"""The session cookie behind a proxy whose headers the ASGI server ignores, as it does for one on another host."""

import pytest

from tests.support.dashboard import PASSWORD, Visitor, served
from zzol_relay import Relay


@pytest.mark.extended
def test_the_cookie_is_secure_if_the_proxy_or_the_browser_reports_https(sqlite_engine, cli_env, request):
    relay = Relay(sqlite_engine, [], redis_url=cli_env["ZZOL_REDIS_URL"])
    request.addfinalizer(relay.stop)

    def is_secure(**headers: str) -> bool:
        answer = Visitor(port).post("/login", {"password": PASSWORD}, **headers)
        return "Secure" in answer.headers["Set-Cookie"].split("; ")

    with served(relay.dashboard(password=PASSWORD), proxy_headers=False) as port:
        assert is_secure(X_Forwarded_Proto="https")
        assert is_secure(X_Forwarded_Proto="https, http")
        assert is_secure(Origin="https://ops.example", Sec_Fetch_Site="same-origin")
        # These clients would never send a secure cookie back.
        assert not is_secure()
        assert not is_secure(X_Forwarded_Proto="http, https")
        assert not is_secure(Origin="http://127.0.0.1", Sec_Fetch_Site="same-origin")
