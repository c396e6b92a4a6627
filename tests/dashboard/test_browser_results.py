"""In a real browser: a count says what it counts, a wait names its cause, and a search says what it can't use."""

# ruff: noqa: F811

import pytest
from playwright.sync_api import expect

from tests.dashboard.browser_pages import SIZES, _database_kind, browser, open_page  # noqa: F401 - fixtures
from tests.support import outbox
from tests.support.consumers import ORDERS, order, record
from tests.support.outbox import add_consumer_dead_letter, execute, make_dead
from tests.support.waiting import wait_until
from zzol_relay import RetryLater
from zzol_relay.base.database.failed_attempts import FailedAttempt, record_attempts
from zzol_relay.base.reporting.error_report import ErrorReport

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def open_at(open_page):
    def open_at(relay, path, name="ann"):
        on_call = open_page(relay)
        on_call.log_in(name=name)
        on_call.page.goto(f"{on_call.url}{path}")
        return on_call

    return open_at


def test_a_declined_letter_is_not_counted_as_applied(engine, start_consumer, open_at):
    handled = []

    def handle(session, event):
        if event.data == "bad" and not event.replayed:
            raise KeyError("iban")
        handled.append(event.key)

    relay = start_consumer(handle, max_attempts=1)
    record(relay, engine, [order("A", "bad"), order("A", "good"), order("B", "bad")])
    wait_until(lambda: handled and relay.consumer_dead_letters.count() == 2)
    on_call = open_at(relay, "/consumer-dead-letters?error=iban")
    page = on_call.page
    page.get_by_role("button", name="Replay all that match…").click()
    on_call.fits()
    page.locator("#confirm").click()
    expect(page.locator("[data-state=done]")).to_have_text("1 of 2 applied")
    expect(page.locator("progress")).to_have_attribute("value", "1")
    on_call.fits()
    page.get_by_role("link", name="Replay the declined events out of order…").click()
    expect(page.locator("#confirm")).to_have_text("Replay 1 out of order")
    page.set_viewport_size(SIZES["phone"])
    box = page.get_by_label("Apply it anyway")
    assert page.locator("#confirm").bounding_box()["y"] - box.bounding_box()["y"] > 100
    box.check()
    on_call.fits()
    page.locator("#confirm").click()
    expect(page.locator("[data-state=done]")).to_have_text("1 of 1 applied")
    page.get_by_role("link", name="Back to the list").click()
    expect(page.get_by_label("Error contains")).to_have_value("iban")
    page.goto(f"{on_call.url}/audit")
    expect(page.get_by_text("out of order", exact=True)).to_be_visible()
    expect(page.get_by_text("True")).to_have_count(0)


def test_an_overtaken_outbox_letter_is_followed_to_its_consumer(engine, make_relay, start_consumer, open_at):
    handled = []
    worker = make_relay(engine, [ORDERS], start=False)
    record(worker, engine, [order("A", 1)])
    make_dead(engine)
    relay = start_consumer(lambda session, event: handled.append(event.data), worker=False)
    record(relay, engine, [order("A", 2)])
    wait_until(lambda: outbox.column(engine, "SELECT last_sequence FROM zzol_inbox_checkpoint WHERE last_sequence = 2"))
    on_call = open_at(relay, "/dead-letters")
    page = on_call.page
    page.get_by_role("button", name="Replay all…").click()
    expect(page.locator("#overtaken")).to_contain_text("For 1 event, a consumer has already applied")
    on_call.fits()
    page.locator("#confirm").click()
    expect(page.locator(".wait")).to_have_text("No worker is running.")
    worker.start()
    wait_until(relay.consumer_dead_letters.count)
    page.reload()
    expect(page.locator("#job")).to_contain_text("which left 1 consumer dead letter")
    expect(page.locator("[data-state=done]")).to_have_text("1 of 1 published")
    expect(page.get_by_text("Done.")).to_have_count(0)
    on_call.fits()
    assert handled == [2]


def test_the_last_attempt_is_named_and_not_spent_by_a_second_operator(engine, start_consumer, open_at):
    calls = []

    def handle(session, event):
        calls.append(event)
        raise KeyError("iban")

    relay = start_consumer(handle, max_attempts=3, retry_delay="20m", retry_delay_max="20m")
    (event,) = record(relay, engine, [order("A", 1)])
    wait_until(relay.retries.count)
    ann, bob = (open_at(relay, f"/events/{event.event_id}", name) for name in ("ann", "bob"))
    for on_call in (ann, bob):
        on_call.page.get_by_role("button", name="Retry now…").click()
        expect(on_call.page.locator("#named")).to_contain_text("2 of 3")
    ann.page.locator("#confirm").click()
    expect(ann.page.locator("[data-state=done]")).to_have_text("0 of 1 succeeded")
    page = bob.page
    page.locator("#confirm").click()
    expect(page.locator("#job")).to_contain_text("Skipped 1 event: already retried by ann")
    assert len(calls) == 2
    page.goto(f"{bob.url}/events/{event.event_id}")
    page.get_by_role("button", name="Retry now…").click()
    expect(page.locator("#last")).to_contain_text("This is the last attempt")
    bob.fits()
    page.locator("#confirm").click()
    expect(page.locator("#job")).to_contain_text("1 event is now a dead letter")
    bob.fits()

    page.get_by_role("link", name="Show the consumer dead letters").click()
    page.set_viewport_size(SIZES["phone"])
    page.get_by_label("Select all on this page").check()
    bob.fits()
    page.get_by_role("button", name="Discard selected").click()
    confirmation = page.url
    page.locator("#confirm").click()
    expect(page.get_by_text("Done.")).to_be_visible()
    ann.page.goto(confirmation.replace(bob.url, ann.url))
    expect(ann.page.get_by_text("already discarded by bob")).to_be_visible()
    ann.fits()
    page.goto(f"{bob.url}/events/{event.event_id}")
    expect(page.get_by_text("never applied this event, because an operator discarded it")).to_be_visible()
    expect(page.get_by_text("no longer blocking")).to_have_count(0)
    bob.fits()


def test_a_postponed_replay_says_until_when_and_why(engine, start_consumer, open_at):
    def handle(session, event):
        raise RetryLater("bank is closed", after=600) if event.replayed else RuntimeError("boom")

    relay = start_consumer(handle, max_attempts=1)
    record(relay, engine, [order("A", 1), order("A", 2)])
    wait_until(lambda: relay.consumer_dead_letters.count() == 2)
    on_call = open_at(relay, "/consumer-dead-letters")
    page = on_call.page
    page.get_by_role("button", name="Replay all…").click()
    page.locator("#confirm").click()
    expect(page.locator(".wait")).to_contain_text(["bank is closed", "Waiting behind #1 in orders:A"])
    expect(page.get_by_text("look for a stopped")).to_have_count(0)
    on_call.fits()
    page.locator("#items a").first.click()
    expect(page.locator(".lead")).to_contain_text("postponed this replay until")
    expect(page.locator("pre.error")).to_have_text("RuntimeError: boom")
    on_call.fits()


def test_a_publishing_retry_names_the_event_before_it(engine, database, make_relay, producer, open_at):
    worker = make_relay(engine, max_attempts=4, start=False)
    worker.beat()
    events = outbox.record(worker, engine, count=2)
    execute(engine, "UPDATE zzol_outbox_event SET retry_count = 1, due_at = UTC_TIMESTAMP() + INTERVAL 1 HOUR")
    for sequence, event in enumerate(events, 1):
        error = ErrorReport("ERR no", "", "")
        attempt = FailedAttempt(event.event_id.bytes, "zzol:{room:0}", "room:A", sequence, event.type, error, 3600)
        database.run("test", lambda connection, each=attempt: record_attempts(connection, database.tables, "", [each]))
    on_call = open_at(producer, f"/events/{events[1].event_id}")
    page = on_call.page
    expect(page.get_by_text("has used 1 of its 4 attempts")).to_be_visible()
    page.get_by_role("button", name="Retry now…").click()
    expect(page.get_by_text("room:A #2 is waiting behind #1")).to_be_visible()
    on_call.fits()
    page.locator("#confirm").click()
    expect(page.locator(".wait")).to_have_text("Waiting behind #1 in room:A.")


def test_searches_take_a_pasted_key_and_say_what_they_cannot_use(engine, producer, open_at):
    add_consumer_dead_letter(engine, 1, channel="orders:2999")
    add_consumer_dead_letter(engine, 2)
    on_call = open_at(producer, "/consumer-dead-letters")
    page = on_call.page
    page.locator("details:has(input[name=channel]) > summary").last.click()
    page.get_by_label("Channel, key or stream").fill("\u200b2999 ")
    page.keyboard.press("Enter")
    expect(page.locator("#letters tbody tr")).to_have_count(1)
    on_call.fits()
    page.get_by_role("button", name="Discard all that match…").click()
    page.locator("#confirm").click()
    expect(page.locator("[data-state=done]")).to_have_text("1 of 1 discarded")
    page.goto(f"{on_call.url}/find?q=orders:2999")
    page.get_by_role("main").get_by_role("link", name="audit log").click()
    expect(page.locator("#actions tbody tr")).to_contain_text(["discard"])
    on_call.fits()
    for text, found in ((" 2999", "orders:2999"), ("00000000-0000", "a whole event ID")):
        page.get_by_label("Event ID").fill(text)
        page.keyboard.press("Enter")
        page.wait_for_url(f"**{text.strip()}&actor=")
        expect(page.locator(".box")).to_contain_text(found)
    on_call.fits()
