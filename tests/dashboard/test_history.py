"""The History page."""

import html
import re

import pytest

from tests.support.outbox import add_consumer_dead_letter
from zzol_relay.base.reporting.history_counts import OUTBOX, Counts
from zzol_relay.operations.sql.history import HistoryStore

pytestmark = pytest.mark.usefixtures("relay_tables")


def store_hour(database, hours_ago, sources):
    store = HistoryStore(database)
    assert store.replace(int(store.now() // 3600) - hours_ago, None, sources)


def chart_totals(page):
    return re.findall(r"<figcaption><span>[^<]+</span><span><strong>([\d,]+)<", page)


def test_each_period_shows_its_own_totals(database, admin):
    assert "Nothing recorded in this period" in admin.get("/history").text
    for hours_ago in (1, 100, 2000):
        store_hour(database, hours_ago, {OUTBOX: Counts(1000), "billing": Counts(5, 3, 1)})
    for period, hours in {"day": 1, "week": 2, "90d": 3}.items():
        page = admin.get(f"/history?period={period}").text
        assert chart_totals(page) == [f"{hours},000", "0", "0", str(5 * hours), str(3 * hours), str(hours)]
        assert ": nothing recorded</title>" in page
        assert "A killed process can lose its last counts" in page
    assert admin.get("/history?period=year").status == 400


def test_a_cause_links_to_the_open_dead_letters_of_its_type(engine, database, admin):
    store_hour(database, 1, {"billing": Counts(0, 2, 1, {"KeyError: shop/pay.py in <lambda>": (2, 1)})})
    add_consumer_dead_letter(engine, 1, last_error="KeyError: wanted")
    add_consumer_dead_letter(engine, 2, last_error="ValueError: unrelated")
    add_consumer_dead_letter(engine, 3, last_error="KeyError: unrelated", consumer="mail")
    page = admin.get("/history").text
    assert "shop/pay.py in &lt;lambda&gt;" in page
    (link,) = re.findall(r'href="([^"]+)">Open dead letters', page)
    letters = admin.get(html.unescape(link)).text
    assert "wanted" in letters
    assert "unrelated" not in letters


def test_the_worst_consumers_are_charted_and_the_others_link_to_their_charts(database, admin):
    store_hour(database, 1, {f"c{number}": Counts(9, number, number) for number in range(1, 8)})
    page = admin.get("/history").text
    assert chart_totals(page)[5::3] == ["7", "6", "5", "4", "3"]
    assert "/history?period=day&amp;consumer=c1" in page
    assert chart_totals(admin.get("/history?period=day&consumer=c1").text)[3:] == ["9", "1", "1"]
    unknown = admin.get("/history?consumer=%3Cb%3Ex").text
    assert "Nothing recorded for this consumer" in unknown
    assert "<b>x" not in unknown
