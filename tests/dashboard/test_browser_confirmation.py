"""In a real browser, a confirmation changes only what its preview showed."""

# ruff: noqa: F811

from datetime import timedelta

import pytest
from playwright.sync_api import expect

from tests.dashboard.browser_pages import _database_kind, browser, open_page  # noqa: F401 - fixtures
from tests.support.outbox import add_consumer_dead_letter, execute
from tests.support.retry_rows import add_retry

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables"), pytest.mark.timeout(240)]


def preview(on_call, path, do, question):
    on_call.log_in()
    on_call.page.goto(f"{on_call.url}/{path}")
    on_call.page.locator(f"button[value={do}]").last.click()
    expect(on_call.page.get_by_role("heading", name=question)).to_be_visible()


def confirm(on_call):
    on_call.page.locator("#confirm").click()
    expect(on_call.page.get_by_text("Done.")).to_be_visible(timeout=30_000)


def test_a_dead_letter_that_comes_of_age_after_the_preview_stays(producer, engine, database, open_page):
    add_consumer_dead_letter(engine, 1)
    add_consumer_dead_letter(engine, 2, updated_at=database.now() - timedelta(hours=2))
    on_call = open_page(producer)
    preview(on_call, "consumer-dead-letters?older_than=1h", "discard-matching", "Discard 1 consumer dead letter?")
    execute(engine, "UPDATE zzol_inbox_dead_letter SET updated_at = UTC_TIMESTAMP(6) - INTERVAL 1 HOUR WHERE id = 1")
    confirm(on_call)
    assert [each.id for each in producer.consumer_dead_letters.list()] == [1]


def test_a_retry_that_the_preview_spared_stays(producer, database, open_page):
    add_retry(database, 1, "PausedError: the stream live is paused")
    add_retry(database, 2, "KeyError: 'winner'")
    on_call = open_page(producer)
    preview(on_call, "retries?consumer=billing", "discard-matching", "Discard 1 failing event?")
    expect(on_call.page.get_by_text("This keeps 1 event")).to_be_visible()
    add_retry(database, 1, "OSError: new")
    confirm(on_call)
    assert [each.channel for each in producer.retries.list()] == ["orders:o1"]


def test_a_search_result_that_the_preview_left_out_stays(producer, engine, open_page):
    add_consumer_dead_letter(engine, 1)
    add_consumer_dead_letter(engine, 2)
    on_call = open_page(producer)
    on_call.log_in()
    page = on_call.page
    page.goto(f"{on_call.url}/consumer-dead-letters")
    page.locator("details:has(input[name=payload]) > summary").first.click()
    page.get_by_label("Payload contains").fill("{}")
    page.keyboard.press("Enter")
    button = page.locator("button[value=discard-found]")
    expect(button).to_be_visible()
    producer.consumer_dead_letters.replay([1])
    button.click()
    expect(page.get_by_role("heading", name="Discard 1 consumer dead letter?")).to_be_visible()
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER' WHERE id = 1")
    confirm(on_call)
    assert [each.id for each in producer.consumer_dead_letters.list()] == [1]
