"""The History page in a real browser."""

# ruff: noqa: F811

import pytest
from playwright.sync_api import expect

from tests.dashboard.browser_pages import OnCall, _database_kind, browser, open_page  # noqa: F401 - fixtures
from tests.support.outbox import add_consumer_dead_letter
from zzol_relay.base.reporting.history_counts import Counts
from zzol_relay.operations.sql.history import HistoryStore

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables")]


def test_the_keyboard_leads_from_an_old_incident_to_its_dead_letters(engine, database, producer, open_page):
    store = HistoryStore(database)
    counts = Counts(10**9, 3, 1, {f"KeyError: shop/pay.py in {'long' * 20}": (3, 1)})
    store.replace(int(store.now() // 3600) - 72, None, {"billing": counts})
    add_consumer_dead_letter(engine, 1, last_error="KeyError: 'iban'")
    on_call: OnCall = open_page(producer)
    on_call.log_in()
    page = on_call.page
    on_call.open_from_more("History")
    expect(page.get_by_text("Nothing recorded in this period")).to_be_visible()
    page.get_by_role("link", name="Last week").press("Enter")
    expect(page.get_by_role("img", name="billing: new dead letters per hour")).to_be_visible()
    on_call.fits()
    page.get_by_role("link", name="1 still open").press("Enter")
    expect(page.get_by_text("'iban'").first).to_be_visible()
