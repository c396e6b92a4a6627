"""The dashboard behind real nginx and HAProxy: operators log in over TLS, and nobody else reaches it."""

import http.client
from contextlib import closing

import pytest
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Mount

from tests.support.balancers import WITH_PAGES, balancer
from tests.support.dashboard import PASSWORD, Answer, served
from zzol_relay import Relay

pytestmark = [pytest.mark.docs, pytest.mark.release, pytest.mark.parametrize("name", ["nginx", "haproxy"])]


def ask(proxy, port, path, headers=None, form=None, source="127.0.0.1") -> Answer:
    connection = http.client.HTTPSConnection(
        "127.0.0.1", port, context=proxy.trust, timeout=30, source_address=(source, 0)
    )
    with closing(connection):
        connection.request("POST" if form else "GET", path, form, headers or {})
        return Answer(connection.getresponse())


@pytest.fixture
def backend():
    """The port of a server that answers everything, and the scopes of its requests."""
    scopes = []

    async def app(scope, receive, send):
        scopes.append(scope)
        await PlainTextResponse("")(scope, receive, send)

    with served(app) as port:
        yield port, scopes


@pytest.mark.parametrize("trusted", ["127.0.0.1", "127.0.0.9"], ids=["trusted_proxy", "unknown_proxy"])
@pytest.mark.parametrize("mount", ["", "/dashboard"])
def test_a_login_stays_on_https_and_gets_a_secure_cookie(
    name, mount, trusted, sqlite_engine, cli_env, tmp_path, request
):
    relay = Relay(sqlite_engine, [], redis_url=cli_env["ZZOL_REDIS_URL"])
    request.addfinalizer(relay.stop)
    app = Starlette(routes=[Mount(mount, relay.dashboard(password=PASSWORD))])
    with served(app, forwarded_allow_ips=trusted) as port, balancer(name, tmp_path, [port]) as proxy:
        private = proxy.dashboard_port
        path, corrected = (mount, f"{mount}/") if mount else ("/audit/", "/audit")
        assert ask(proxy, private, path).place == f"https://127.0.0.1:{private}{corrected}"
        assert ask(proxy, private, f"{mount}/audit", {"Accept": "text/html"}).place == f"{mount}/login?next=/audit"

        headers = {"Content-Type": "application/x-www-form-urlencoded", "Origin": f"https://127.0.0.1:{private}"}
        login = ask(proxy, private, f"{mount}/login", headers, f"password={PASSWORD}&next=/audit")
        cookie, *attributes = login.headers["Set-Cookie"].split("; ")
        assert "Secure" in attributes
        assert ask(proxy, private, login.place, {"Cookie": cookie}).status == 200

        headers |= {"Cookie": cookie, "Accept": "text/html", "Referer": f"https://127.0.0.1:{private}{mount}/pauses"}
        search = ask(proxy, private, f"{mount}/retries", headers, "payload=ORD-X")
        assert (search.place.startswith(f"{mount}/retries?search="), "ORD-X" in search.place) == (True, False)
        assert "Secure" in search.headers["Set-Cookie"].split("; ")
        assert ask(proxy, private, f"{mount}/logout", headers, "a=").place == f"{mount}/login"
        refused = ask(proxy, private, f"{mount}/pauses/pause", headers, "subject=all&reason=a")
        assert (refused.status, 'name="next" value="/pauses"' in refused.text) == (401, True)


def test_forwarded_headers_of_a_client_are_overwritten(name, backend, tmp_path):
    port, scopes = backend
    claims = {"X-Forwarded-Proto": "http", "X-Forwarded-For": "127.0.0.9"}
    with balancer(name, tmp_path, [port]) as proxy:
        for listener, path in ((proxy.port, "/ws"), (proxy.port, "/emulation"), (proxy.dashboard_port, "/dashboard/")):
            ask(proxy, listener, f"{path}?a=b%26c", claims)
            scope = scopes.pop()
            forwarded = sorted(field for field in scope["headers"] if field[0].startswith(b"x-forwarded"))
            assert forwarded == [(b"x-forwarded-for", b"127.0.0.1"), (b"x-forwarded-proto", b"https")]
            assert scope["query_string"] == b"a=b%26c"


@pytest.mark.parametrize("with_pages", [False, True])
def test_the_public_port_passes_on_nothing_for_the_dashboard_or_the_api(name, with_pages, backend, tmp_path):
    port, scopes = backend
    paths = ["/dashboard", "/dashboard/login", "/dashboard/%zz", "/%64ashboard/", "/relay/"]
    paths += ["/dashboard/../ws", "/dashboard/%2E.%2fpage"]
    if not with_pages:
        paths += ["/api/publish", "/api/../emulation", "/api/../connection/events", "/metrics"]
    with balancer(name, tmp_path, [port], WITH_PAGES[name] if with_pages else {}) as proxy:
        assert ask(proxy, proxy.port, "/page").status == (200 if with_pages else 404)
        scopes.clear()
        for path in paths:
            ask(proxy, proxy.port, path)
    assert [scope["path"] for scope in scopes] == []


def test_the_private_port_refuses_the_api_and_unlisted_addresses(name, backend, tmp_path):
    port, scopes = backend
    with balancer(name, tmp_path, [port]) as proxy:
        for path in ("/api/publish", "/api/../dashboard/", "/%61pi/publish"):
            assert ask(proxy, proxy.dashboard_port, path).status == 404
        claim = {"X-Forwarded-For": "127.0.0.1"}
        assert ask(proxy, proxy.dashboard_port, "/dashboard/", claim, source="127.0.0.2").status == 403
    assert scopes == []
