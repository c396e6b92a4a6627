"""In a real browser: double clicks, Back and Cancel, and actions during a running attempt."""

# ruff: noqa: F811

import re
import threading
import uuid
from typing import Any

import msgspec
import pytest
from playwright.sync_api import expect

from tests.dashboard.browser_pages import SIZES, _database_kind, browser, open_page  # noqa: F401 - fixtures
from tests.support.consumers import order, record
from tests.support.outbox import add_consumer_dead_letter
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import RejectedError

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def check_layout(tmp_path):
    def check(on_call: Any, name: str) -> None:
        on_call.fits()
        for device, size in SIZES.items():
            on_call.page.set_viewport_size(size)
            on_call.page.screenshot(path=tmp_path / f"{name}-{device}.png", full_page=True)

    return check


@pytest.mark.parametrize("clicks", ["double", "resubmitted"])
def test_a_second_click_leads_to_the_first_job_and_back_works(producer, engine, open_page, clicks):
    add_consumer_dead_letter(engine, 1)
    on_call = open_page(producer)
    on_call.log_in()
    page = on_call.page
    page.goto(f"{on_call.url}/consumer-dead-letters/1")
    page.get_by_role("button", name="Replay…").click()
    if clicks == "double":
        page.locator("#confirm").dblclick(delay=15)
    else:
        # The first request arrives, but its answer never reaches the page.
        page.locator("#confirm").evaluate(
            "({form}) => fetch(form.action, {method: 'POST', body: new URLSearchParams(new FormData(form))})"
        )
        page.locator("#confirm").click()
    expect(page.locator("[data-state=done]")).to_have_text("1 of 1 queued")
    assert [entry.affected for entry in producer.dead_letters.audit()] == [1]
    page.go_back()
    expect(page.get_by_role("heading", name="Nothing to replay")).to_be_visible()
    page.get_by_role("link", name="Back", exact=True).click()
    expect(page).to_have_url(f"{on_call.url}/consumer-dead-letters/1")


def test_back_and_cancel_return_to_a_payload_search(producer, engine, open_page, check_layout):
    for number in range(1, 9):
        data = b'{"order":"ORD-X"}' if number < 7 else b"{}"
        fields = msgspec.msgpack.encode({"data": data})
        add_consumer_dead_letter(engine, number, fields=fields, last_error="KeyError: 'address'")
    on_call = open_page(producer)
    page = on_call.page
    urls = []
    page.on("request", lambda request: urls.append(request.url))
    on_call.log_in()
    page.goto(f"{on_call.url}/consumer-dead-letters")
    page.locator("details:has(input[name=payload]) > summary").click()
    page.get_by_label("Payload contains").fill("ORD-X")
    page.keyboard.press("Enter")
    matches = page.locator("#matches")
    expect(matches).to_contain_text("Found 6 matches")
    check_layout(on_call, "search")
    page.get_by_role("link", name="paid").first.click()
    expect(page.locator("#status")).to_have_text("DEAD_LETTER")
    page.go_back()
    expect(matches).to_contain_text("Found 6 matches")
    page.get_by_role("button", name="Discard all 6 found…").click()
    expect(page.locator(".ask")).to_contain_text(re.compile(r"Payload contains\s*ORD-X"))
    check_layout(on_call, "confirm-search")
    page.get_by_role("link", name="Cancel").click()
    expect(matches).to_contain_text("Found 6 matches")
    page.get_by_role("button", name="Discard all 6 found…").click()
    expect(page.locator("#confirm")).to_be_visible()
    producer.consumer_dead_letters.replay([2], actor="bob")
    page.locator("#confirm").click()
    expect(page.locator("#job")).to_contain_text("Skipped 1 event: already replayed by bob.")
    expect(page.locator("#groups")).to_be_visible()
    check_layout(on_call, "job-discard")
    page.get_by_role("link", name="Audit log").last.click()
    check_layout(on_call, "audit")
    assert "ORD-X" not in page.content() + " ".join(urls) + str(producer.dead_letters.audit())
    page.get_by_label("Event ID").fill(str(uuid.UUID(int=2)))
    page.keyboard.press("Enter")
    expect(page.locator("#actions tbody tr")).to_have_count(2)
    check_layout(on_call, "audit-event")


@pytest.mark.parametrize("action", ["Retry now…", "Discard…"])
def test_an_action_that_meets_a_running_attempt(engine, start_consumer, open_page, check_layout, action):
    calls = []
    go_on = threading.Event()

    def handle(session: Any, event: Any) -> None:
        calls.append(event)
        assert len(calls) > 1
        go_on.wait(MAX_WAIT * 3)

    relay = start_consumer(handle, retry_delay="20m", retry_delay_max="20m")
    (event,) = record(relay, engine, [order("A", 1)])
    wait_until(relay.retries.count)
    ann, bob = open_page(relay), open_page(relay)
    for on_call, name, button in ((ann, "ann", "Retry now…"), (bob, "bob", action)):
        on_call.log_in(name=name)
        on_call.page.goto(f"{on_call.url}/events/{event.event_id}")
        on_call.page.get_by_role("button", name=button).click()
        expect(on_call.page.locator("#named")).to_contain_text(str(event.event_id))
        expect(on_call.page.get_by_role("link", name="Cancel")).to_have_attribute("href", f"/events/{event.event_id}")
    check_layout(bob, "confirm-one")
    ann.page.locator("#confirm").click()
    wait_until(lambda: len(calls) == 2)
    bob.page.locator("#confirm").click()
    expect(bob.page.locator("#job")).to_contain_text("Skipped 1 event: an attempt was running.")
    check_layout(bob, "job-skipped")
    bob.page.goto(f"{bob.url}/retries")
    expect(bob.page.get_by_text("running now")).to_be_visible()
    check_layout(bob, "retries")
    go_on.set()
    expect(ann.page.locator("[data-outcome=succeeded]")).to_have_text("1")
    assert len(calls) == 2


def test_a_rejected_replay(engine, start_consumer, open_page, check_layout):
    def handle(session: Any, event: Any) -> None:
        raise RejectedError("account is closed") if event.replayed and event.key == "A" else KeyError("iban")

    relay = start_consumer(handle, max_attempts=1)
    record(relay, engine, [order("A", 1), order("B", 1)])
    wait_until(lambda: relay.consumer_dead_letters.count() == 2)
    on_call = open_page(relay)
    on_call.log_in()
    page = on_call.page
    page.goto(f"{on_call.url}/consumer-dead-letters")
    page.get_by_role("button", name="Replay all…").click()
    page.locator("#confirm").click()
    expect(page.locator("[data-outcome]")).to_have_text(["0", "1", "0", "1"])
    check_layout(on_call, "job-replay")
    page.locator("#items tr", has_text="account is closed").get_by_role("link").click()
    expect(page.locator("#status")).to_have_text("REJECTED")
    check_layout(on_call, "entry")
