"""The dashboard over HTTP: login, pages, live updates and outages."""

import base64
import re
from typing import Any

import pytest

from tests.support.dashboard import PASSWORD, READONLY, Visitor, served
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import STREAMS, add_consumer_dead_letter, execute, make_dead, record
from zzol_relay import ConfigurationError, Relay
from zzol_relay.cli.dashboard import under_prefix
from zzol_relay.dashboard.headers import POLICY

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def test_the_dashboard_needs_a_login(producer):
    with pytest.raises(ConfigurationError, match="needs a password or a token"):
        producer.dashboard()
    with pytest.raises(ConfigurationError, match="fewer than 8"):
        producer.dashboard(password="short")
    with pytest.raises(ConfigurationError, match="mutually exclusive"):
        producer.dashboard(password=PASSWORD, no_auth=True)


@pytest.mark.parametrize("password", [PASSWORD, READONLY])
def test_login_and_logout(visit, password):
    visitor = visit()
    for path in ("/", "/dead-letters", "/consumer-dead-letters", "/live", "/state.json"):
        answer = visitor.get(path)
        assert (answer.status, answer.place.partition("?")[0]) == (303, "/login"), path
        assert visitor.get(path, Accept="application/json").status == 401
    assert visitor.log_in("wrong-password").status == 401
    answer = visitor.log_in(password)
    assert (answer.status, answer.place) == (303, "/")
    cookies = " ".join(answer.headers.get_all("Set-Cookie"))
    assert "HttpOnly" in cookies
    assert "SameSite=lax" in cookies
    page = visitor.get("/")
    assert page.status == 200
    assert "All is well" not in page.text, "no worker runs"
    assert "Start &#39;zzol-relay worker&#39;" in page.text
    kept = dict(visitor.cookies)
    assert visitor.post("/logout", {}).place == "/login"
    visitor.cookies = kept
    assert visitor.get("/").status == 303, "the session has ended, even for a copy of the cookie"


@pytest.mark.extended
@pytest.mark.regular
def test_every_response_has_security_headers(visit):
    visitor = visit()
    for path in ("/login", "/", "/nowhere", "/static/dashboard.css", "/static/nothing"):
        headers = visitor.get(path).headers
        assert headers["Content-Security-Policy"] == POLICY
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert headers["X-Frame-Options"] == "DENY"
    assert "unsafe" not in POLICY
    assert visitor.get("/login").headers["Cache-Control"] == "no-store"


def test_forged_sessions_are_refused(admin):
    ((name, good),) = admin.cookies.items()
    admin.cookies.clear()
    body, _, rest = good.partition(".")
    eve = base64.urlsafe_b64encode(b'["eve","admin","0"]').decode().rstrip("=")
    for forged in ("", "x", f"{eve}.{rest}", good[:-2], good + "A", f".{body}.{rest}"):
        admin.cookies[name] = forged
        assert admin.get("/").status == 303, forged
    admin.cookies[name] = good
    assert admin.get("/").status == 200


def test_behind_a_proxy_with_tls_and_a_path(producer):
    """Links, redirects and cookies stay below the path, whether or not the proxy removes it."""
    app = under_prefix("/ops/outbox", producer.dashboard(password=PASSWORD))
    with served(app, proxy_headers=True) as port:
        for prefix in ("", "/ops/outbox"):
            visitor = Visitor(port, prefix)
            answer = visitor.get("/", X_Forwarded_Proto="https")
            assert answer.place == "/ops/outbox/login?next=/"
            page = visitor.get("/login", X_Forwarded_Proto="https")
            assert 'href="/ops/outbox/static/dashboard.css' in page.text
            assert 'action="/ops/outbox/login"' in page.text
            form = {"password": PASSWORD, "next": "/dead-letters"}
            answer = visitor.post("/login", form, X_Forwarded_Proto="https")
            assert (answer.status, answer.place) == (303, "/ops/outbox/dead-letters")
            for cookie in answer.headers.get_all("Set-Cookie") or ():
                assert "Path=/ops/outbox" in cookie
                assert "Secure" in cookie
            text = visitor.get("/").text
            links = set(re.findall(r'(?:href|src|action|data-live)="(/[^"]*)"', text))
            assert links
            assert all(link.startswith("/ops/outbox") for link in links), links
            assert visitor.get("/static/dashboard.js").status == 200


@pytest.mark.extended
def test_missing_tables_are_reported(admin, engine):
    execute(engine, "DROP TABLE zzol_inbox_dead_letter")
    assert "zzol-relay migrate" in admin.get("/").text
    assert admin.get("/consumer-dead-letters").status == 503


@pytest.mark.extended
def test_a_bug_shows_an_error_page_and_is_logged(producer, admin, monkeypatch, caplog):
    def fail(**options: Any) -> Any:
        raise ValueError("s3cret")

    monkeypatch.setattr(producer._process.operator.parts.audit, "page", fail)
    answer = admin.get("/audit")
    assert answer.status == 500
    assert "The dashboard hit an unexpected error" in answer.text
    assert "s3cret" not in answer.text
    assert answer.headers["Content-Security-Policy"] == POLICY
    assert "a dashboard page failed" in caplog.text


@pytest.mark.extended
def test_the_dashboard_works_on_sqlite(sqlite_engine, make_relay, visit):
    relay: Relay = make_relay(sqlite_engine, STREAMS, worker=False, mode="polling", start=False)
    (event,) = record(relay, sqlite_engine)
    execute(sqlite_engine, "UPDATE zzol_outbox_event SET status = 'DEAD_LETTER', last_error = 'too large'")
    visitor = visit(relay)
    visitor.log_in()
    assert "The outbox has 1 dead letter." in visitor.get("/").text
    assert "<title>last minute: 1</title>" in visitor.get("/").text
    for path in ("/dead-letters?error=large", f"/events/{event.event_id}", "/find?q=room:A"):
        assert str(event.event_id) in visitor.get(path).text, path
    assert visitor.get("/consumer-dead-letters").status == visitor.get("/audit").status == 200


@pytest.mark.extended
def test_dead_letters_page_by_page(producer, engine, admin):
    record(producer, engine, count=120)
    make_dead(engine, "sequence <= 70", "refused", ago=1000)
    make_dead(engine, "sequence > 70", "refused")
    for order in ("newest", "oldest"):
        seen: list[str] = []
        path = f"/dead-letters?order={order}"
        for expected in (50, 50, 20):
            text = admin.get(path).text
            found = re.findall('name="id" value="([^"]+)"', text)
            assert len(found) == expected
            seen += found
            path = text.partition('rel="next" href="')[2].partition('"')[0].replace("&amp;", "&")
        assert path == ""
        assert len(set(seen)) == 120
        # An invalid place in the list shows the first page.
        for after in ("x", "7", "7@yesterday", "@", "9" * 500, "-1@2026-01-01"):
            assert seen[0] in admin.get(f"/dead-letters?order={order}&after={after}").text
    assert "refused" in admin.get("/dead-letters?error=REFUSED").text
    assert "No dead letters in the outbox match" in admin.get("/dead-letters?error=nothing").text
    assert admin.get("/dead-letters?older_than=soon").status == 400
    assert "is not a name" in admin.get("/dead-letters?channel=:A").text


@pytest.mark.parametrize("key", ["#ann", "ann@example.com", "우리 방"])
def test_the_channel_filter_takes_any_key(engine, admin, key):
    add_consumer_dead_letter(engine, 1, channel=f"orders:{key}")
    add_consumer_dead_letter(engine, 2)
    assert admin.query("/consumer-dead-letters", {"channel": key}).text.count('name="id"') == 1
    for path in ("/dead-letters", "/retries", "/undone"):
        assert admin.query(path, {"channel": key}).status == 200
    assert (
        "Discard 1 " in admin.query("/consumer-dead-letters/preview", {"channel": key, "do": "discard-matching"}).text
    )
