"""On a phone, the overview folds away its shards and process counters."""

# ruff: noqa: F811

import pytest
from playwright.sync_api import expect

from tests.dashboard.browser_pages import SIZES, _database_kind, browser, open_page  # noqa: F401 - fixtures
from tests.support.outbox import STREAMS, add_consumer_dead_letter, record

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables"), pytest.mark.timeout(240)]


def test_details_are_folded_only_on_a_phone_and_stay_open_during_updates(make_relay, engine, open_page):
    relay = make_relay(engine, STREAMS)
    record(relay, engine)
    on_call = open_page(relay)
    on_call.log_in()
    page = on_call.page

    def is_shown(selector: str) -> bool:
        return page.locator(selector).evaluate("(element) => element.checkVisibility()")

    assert is_shown("#counts dl")
    assert is_shown("#streams .scroll")
    page.set_viewport_size(SIZES["phone"])
    assert not is_shown("#counts dl")
    assert not is_shown("#streams .scroll")

    page.locator("#counts summary").press("Enter")
    add_consumer_dead_letter(engine, 1)
    expect(page.locator("#tiles")).to_contain_text("1 from consumers")
    assert is_shown("#counts dl")
    # Findings link to the streams.
    page.goto(f"{on_call.url}/#streams")
    assert is_shown("#streams .scroll")
