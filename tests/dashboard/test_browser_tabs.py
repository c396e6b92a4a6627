"""Hidden tabs release their connections, because a browser opens only six to an HTTP/1.1 server."""

# ruff: noqa: F811

import pytest
from playwright.sync_api import expect

from tests.dashboard.browser_pages import _database_kind, browser, open_page  # noqa: F401 - fixtures
from tests.support.outbox import add_consumer_dead_letter

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables"), pytest.mark.timeout(240)]

# A headless browser treats all of its tabs as visible.
SET_HIDDEN = """hidden => {
    Object.defineProperty(document, "hidden", {value: hidden, configurable: true});
    document.dispatchEvent(new Event("visibilitychange"));
}"""


def test_hidden_overviews_leave_connections_free_and_catch_up_when_shown(producer, engine, open_page):
    on_call = open_page(producer)
    on_call.log_in()
    first = tab = on_call.page
    for _ in range(6):
        expect(tab.locator("#link")).to_have_text("live")
        tab.evaluate(SET_HIDDEN, True)
        tab = first.context.new_page()
        tab.goto(on_call.url, timeout=15_000)
    add_consumer_dead_letter(engine, 1)
    expect(first.locator("#link")).to_have_text("updates paused")
    first.evaluate(SET_HIDDEN, False)
    expect(first.locator("#link")).to_have_text("live")
    expect(first.locator("#dead-letters-entrance a")).to_have_text("Dead letters 1")
