"""A session of the dashboard ends after ``session_lifetime``, also for a client that keeps its cookie."""

import time

import pytest
from itsdangerous import TimestampSigner

from tests.support.databases import ON_ONE_DATABASE

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def test_a_session_ends_after_its_lifetime_even_if_it_is_used(visit, monkeypatch):
    now = int(time.time())
    monkeypatch.setattr(TimestampSigner, "get_timestamp", lambda signer: now)
    visitor = visit(session_lifetime=600.0)
    visitor.log_in()
    now += 599
    assert visitor.get("/dead-letters").status == 200
    now += 2
    refused = visitor.get("/dead-letters")
    assert (refused.status, refused.place.partition("?")[0]) == (303, "/login")
    visitor.log_in()
    assert visitor.get("/dead-letters").status == 200
