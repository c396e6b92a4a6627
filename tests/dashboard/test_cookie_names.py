"""Session cookies of several dashboards on one host. Browsers share cookies between ports."""

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import STREAMS

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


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


def test_every_process_accepts_the_cookie(admin, visit):
    other_process = visit()
    assert len(admin.cookies) == 1
    other_process.cookies = dict(admin.cookies)
    assert other_process.get("/audit").status == 200
