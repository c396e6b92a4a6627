"""The dashboard as a view. tests/django/test_guide.py opens it in a browser, under ASGI."""

import re
import sys
import threading
import types
from urllib.parse import urlencode

import msgspec
import pytest
from django.core.handlers.wsgi import WSGIHandler
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.test import Client
from django.urls import path, reverse

from tests.django.project import logins
from tests.django.project import settings as project_settings
from tests.support.dashboard import Visitor, resume_form
from tests.support.outbox import add_consumer_dead_letter
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError
from zzol_relay.django import dashboard_urls, get_relay

PAUSE = {"subject": "all:", "reason": "für Ann"}
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
]


@pytest.fixture(autouse=True)
def site(configure, sqlite_engine, monkeypatch):
    urls = types.ModuleType("dashboard_urls")
    roles = {"bob": "admin", "eve": True}
    urls.urlpatterns = [
        path("own/", dashboard_urls(role=lambda user: roles.get(user.username))),
        path("ops/relay/", dashboard_urls()),
    ]
    monkeypatch.setitem(sys.modules, urls.__name__, urls)
    database = project_settings.database(sqlite_engine.url) | {"ATOMIC_REQUESTS": True}
    configure({"default": database}, {"autostart": False}, ROOT_URLCONF=urls.__name__, MIDDLEWARE=MIDDLEWARE)
    logins.create_tables()


@pytest.fixture
def visit():
    """``visit(name, **fields)`` logs in at the server of ``manage.py runserver``."""
    with ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler) as server:
        server.set_app(WSGIHandler())
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()

        def make(name=None, prefix="/ops/relay", **fields):
            visitor = Visitor(server.server_port, prefix)
            if name:
                visitor.cookies["sessionid"] = logins.log_in(name, **fields).session.session_key
            return visitor

        yield make
        server.shutdown()


def test_who_may_look_and_who_may_change(visit):
    nobody, user, staff = visit(), visit("bob"), visit("cem", is_staff=True)
    assert nobody.get("/audit?a=1").place == "/accounts/login/?next=/ops/relay/audit%3Fa%3D1"
    assert [each.get("/state.json").status for each in (nobody, user, staff)] == [302, 403, 403]
    assert [each.post("/pauses/pause", PAUSE).status for each in (nobody, user, staff)] == [302, 403, 403]
    assert visit("dan", is_superuser=True).get("/").status == 403
    assert visit("fay", is_staff=True, is_superuser=True, is_active=False).get("/").status == 302
    assert get_relay().pauses.list() == []
    assert [visit(name, "/own").post("/pauses/pause", PAUSE).status for name in ("cem", "eve", "bob")] == [
        403,
        403,
        303,
    ]


def test_a_change_is_noted_with_the_name_of_the_user_and_other_sites_cannot_make_one(visit):
    admin = visit("änne", is_staff=True, is_superuser=True)
    for headers in ({"Origin": "https://other.example"}, {"Origin": "null"}, {"Sec_Fetch_Site": "same-site"}):
        assert admin.post("/pauses/pause", PAUSE, **headers).status == 403
    without_origin = Client(headers={"Cookie": f"sessionid={admin.cookies['sessionid']}"})
    form = "application/x-www-form-urlencoded"
    assert without_origin.post("/ops/relay/pauses/pause", urlencode(PAUSE), content_type=form).status_code == 403
    assert get_relay().pauses.list() == []
    assert admin.post("/pauses/pause", PAUSE).place.startswith("/ops/relay/")
    assert [pause.reason for pause in get_relay().pauses.list()] == ["für Ann"]
    assert "änne (dashboard)" in admin.get("/audit").text
    assert admin.post("/pauses/pause", PAUSE | {"reason": "another"}).status == 409
    assert admin.post("/pauses/resume", resume_form(admin)).place.startswith("/ops/relay/pauses?")
    assert get_relay().pauses.list() == []


def test_only_admins_confirm_actions_and_only_from_the_dashboard(visit):
    admin, reader = visit("bob", "/own"), visit("eve", "/own")
    block = {"target": "ann ", "user": "ann ", "duration": "1 day"}
    for address in ("/blocks/add", "/blocks/lift", "/scheduled/retire", "/websockets/disconnect"):
        assert (reader.get(address).status, reader.post(address, block).status) == (403, 403)
        assert admin.post(address, block, Origin="https://other.example").status == 403
    assert 'action="/own/blocks/add"' in admin.get(f"/blocks/add?{urlencode(block)}").text
    result = admin.get(admin.post("/blocks/add", block).place.removeprefix("/own")).text
    assert "␣</mark></strong> is blocked everywhere" in result


@pytest.mark.extended
def test_a_payload_search_leads_to_one_job_however_often_it_is_confirmed(visit, sqlite_engine):
    add_consumer_dead_letter(sqlite_engine, 1, fields=msgspec.msgpack.encode({"data": b'"ORD-X"'}))
    add_consumer_dead_letter(sqlite_engine, 2)
    admin = visit("ann", "", is_staff=True, is_superuser=True)
    letters = "/ops/relay/consumer-dead-letters"
    results = admin.post(letters, {"payload": "ORD-X"}).place
    preview = admin.get(f"{letters}/preview?do=discard-found&{results.partition('?')[2]}", Referer=results).text
    assert f'href="{results}">Cancel' in preview
    form = re.findall(r'"hidden" name="(\w+)" value="([^"]*)"', preview)
    (job,) = {admin.post(f"{letters}/act", form).place for _ in range(2)}
    wait_until(lambda: "Done." in admin.get(job).text)
    assert [letter.id for letter in get_relay().consumer_dead_letters.list()] == [2]
    assert len(get_relay().dead_letters.audit()) == 1


@pytest.mark.extended
def test_every_link_of_the_overview_works_and_updates_hold_no_thread(visit):
    staff = visit("cem", "", is_staff=True, is_superuser=True)
    overview = staff.get(reverse("zzol-relay"))
    assert "default-src 'none'" in overview.headers["Content-Security-Policy"]
    links = set(re.findall(r'(?:href|src)="(/[^"#]*)', overview.text))
    assert any("/static/" in link for link in links)
    assert {link: staff.get(link.replace("&amp;", "&")).status for link in links} == dict.fromkeys(links, 200)
    assert staff.get("/ops/relay").place == "/ops/relay/"
    assert staff.get("/ops/relay/nothing").status == 404
    update = staff.get("/ops/relay/live", Accept="text/event-stream").text
    assert re.fullmatch(r"data: .{100,}\n\nevent: again\nretry: \d{4,5}\ndata: \n\n", update)
    assert visit().get("/live", Accept="text/event-stream").text.startswith("event: over")


def test_a_string_as_hidden_types_is_refused_when_the_urls_load():
    with pytest.raises(ConfigurationError, match="must be a list"):
        dashboard_urls(hidden_types="payment.*")


@pytest.mark.extended
def test_the_suggested_commands_are_management_commands(visit, sqlite_engine):
    add_consumer_dead_letter(sqlite_engine, 1, fields=msgspec.msgpack.encode({"data": b'"zzol-relay status"'}))
    admin = visit("ann", is_staff=True, is_superuser=True)
    admin.post("/pauses/pause", PAUSE)
    state = admin.get("/state.json").text
    for page in (state, admin.get("/").text, admin.get("/live", Accept="text/event-stream").text):
        assert "python manage.py zzol resume all" in page
    assert "zzol-relay " not in state
    assert "zzol-relay status" in admin.get("/consumer-dead-letters/1").text
