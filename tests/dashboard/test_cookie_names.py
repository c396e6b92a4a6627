"""Session cookies of several dashboards on one host. Browsers share cookies between ports."""

import pytest

from tests.support.dashboard import READONLY
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import STREAMS

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

SHARED = "zzol_relay_session"


def test_logins_and_logouts_do_not_affect_another_deployment(visit, make_relay, sqlite_engine):
    production = visit()
    staging = visit(make_relay(sqlite_engine, STREAMS, worker=False, start=False))
    staging.cookies = production.cookies
    production.log_in()
    staging.log_in()
    assert [each.get("/audit").status for each in (production, staging)] == [200, 200]
    staging.post("/logout", {})
    assert [each.get("/audit").status for each in (production, staging)] == [200, 303]
    production.post("/logout", {})
    assert production.cookies == {}


def test_every_process_accepts_either_cookie_alone(admin, visit):
    other_process = visit()
    assert len(admin.cookies) == 2
    for name, value in admin.cookies.items():
        other_process.cookies = {name: value}
        assert other_process.get("/audit").status == 200, name


def test_a_later_login_at_an_earlier_release_wins_and_the_logout_ends_both(admin, visit):
    reader = visit()
    reader.log_in(READONLY, "bob")
    admin.cookies[SHARED] = reader.cookies[SHARED]
    assert ">bob<" in admin.get("/audit").text
    copies = dict(admin.cookies)
    admin.post("/logout", {})
    assert admin.cookies == {}
    for name, value in copies.items():
        admin.cookies = {name: value}
        assert admin.get("/audit").status == 303, name
