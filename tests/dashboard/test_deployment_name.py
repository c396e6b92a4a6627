"""The dashboard tells those who have logged in which deployment it belongs to."""

import re

import pytest
from sqlalchemy import create_engine

from tests.dashboard.forms import LIST
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import STREAMS, add_consumer_dead_letter
from zzol_relay import migrate

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]


def element(tag: str, page: str) -> str:
    return re.findall(rf"<{tag}\b.*?</{tag}>", page, re.DOTALL)[0]


def test_the_title_the_header_and_confirmations_name_the_database(admin, engine):
    add_consumer_dead_letter(engine, 1)
    for page in (admin.query(f"{LIST}/preview", {"do": "discard-matching"}).text, admin.get("/pauses").text):
        for tag in ("title", "header", "main"):
            assert engine.url.database in element(tag, page), tag
        assert "prefix" not in page


def test_unusual_prefixes_are_named_as_text_and_only_after_the_login(visit, make_relay, tmp_path, request):
    engine = create_engine(f"sqlite:///{tmp_path}/<b>staging.db")
    request.addfinalizer(engine.dispose)
    migrate(engine, table_prefix="shop_")
    visitor = visit(make_relay(engine, STREAMS, worker=False, start=False, table_prefix="shop_", key_prefix="eu"))
    for path in ("/login", "/nowhere"):
        assert "staging" not in visitor.get(path).text
    visitor.log_in()
    page = visitor.get("/audit").text
    for tag in ("title", "header"):
        assert "&lt;b&gt;staging.db, table prefix shop_, key prefix eu" in element(tag, page)
    assert str(tmp_path) not in page
