"""In a real browser: for each kind of dead letter, the pages say what may have happened and what will run."""

# ruff: noqa: F811

from contextlib import closing

import pytest
from playwright.sync_api import expect

from tests.dashboard.browser_pages import _database_kind, browser, open_at, open_page, sees  # noqa: F401 - fixtures
from tests.support import outbox
from tests.support.backend import SECRET, Backend
from tests.support.consumers import FAST, ORDERS, order, record, write
from tests.support.waiting import wait_until
from zzol_relay import GiveUp, RetryLater

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables")]

LIST = "/consumer-dead-letters"


def letters_of(relay, count):
    wait_until(lambda: relay.consumer_dead_letters.count() == count)
    return sorted(relay.consumer_dead_letters.list(), key=lambda letter: (letter.channel, letter.sequence))


def test_a_consumer_keeps_the_order_although_both_boxes_are_ticked(engine, effects, start_consumer, open_at):
    """Event 2 overtakes 1. The cause of 3 is never fixed, so 4 must stay behind it."""

    def handle(session, event):
        if event.data == 3:
            raise ValueError("no such account")
        if event.data != 2 and not event.replayed:
            raise KeyError("iban")
        write(session, event)

    relay = start_consumer(handle, max_attempts=2)
    record(relay, engine, [order("A", number) for number in (1, 2, 3, 4)])
    _, third, fourth = letters_of(relay, 3)
    on_call = open_at(relay, f"{LIST}?error=iban")
    page = on_call.page
    page.get_by_role("button", name="Replay all that match…").click()
    expect(page.locator("#confirm")).to_have_text("Replay 2", use_inner_text=True)
    expect(page.get_by_label("Errors of the older dead letters")).to_contain_text("no such account")
    sees(on_call, "Replay 2 consumer dead letters?", "A replay runs the handler again")
    page.get_by_label("Also replay the 1 older dead letter").check()
    page.get_by_label("Apply it anyway").check()
    expect(page.locator("#confirm")).to_have_text("Replay 3", use_inner_text=True)
    sees(on_call, "Replay 3 consumer dead letters?")
    page.locator("#confirm").click()
    sees(on_call, "1 of 3 applied", "1 event was held back", "Original cause: KeyError")
    expect(page.locator("#caution")).to_have_count(0)
    assert effects.of("A") == [2, 1]

    page.goto(f"{on_call.url}{LIST}")
    held = page.locator("#letters tr", has_text="held back")
    expect(held).to_contain_text("#4")
    (failure,) = relay.events.failures(fourth.event_id)
    expect(held.locator("time")).to_have_attribute("title", f"{failure.last_at:%Y-%m-%d %H:%M:%S}")
    on_call.fits()
    held.get_by_role("link", name="order.paid").click()
    sees(on_call, "failed 2 times", "held back behind older dead letters")
    page.goto(f"{on_call.url}/events/{third.event_id}")
    sees(on_call, "failed 3 times", "attempt 3", "Fix the handler")
    page.goto(f"{on_call.url}/audit")
    page.get_by_label("Operator").fill("ANN")
    page.keyboard.press("Enter")
    page.wait_for_url("**actor=ANN")
    sees(on_call, "older letters included 1", 'error contains "iban"')


def test_a_task_says_whether_money_moved(engine, service, start_task, open_at):
    """Payout 1 times out, the refund of 2 fails once, and 3 is refunded."""
    refunds = []

    def refund(session, event, error):
        refunds.append(event.data)
        if refunds.count(2) == 1 and event.data == 2:
            raise TimeoutError("the wallet is slow")

    service.errors = {1: [TimeoutError("the bank is slow")], 2: [GiveUp("refused")], 3: [GiveUp("refused")]}
    relay = start_task(max_attempts=1, on_give_up=refund, compensates=True)
    record(relay, engine, [order(key, number) for number, key in enumerate("ABC", 1)])
    timed_out, half_refunded = letters_of(relay, 2)
    wait_until(lambda: "COMPENSATED" in outbox.column(engine, "SELECT status FROM zzol_inbox_dead_letter"))
    caution = f"A call may have succeeded although it failed here. Look up the idempotency key {timed_out.event_id}"

    on_call = open_at(relay, f"{LIST}/{timed_out.id}")
    page = on_call.page
    sees(on_call, caution, "A replay makes the call again", "If the task then raises GiveUp, the refund runs")
    page.goto(f"{on_call.url}{LIST}/preview?do=replay-matching")
    sees(on_call, "For 1 event, a replay makes the call again", "For 1 event, a replay makes no call")
    page.goto(f"{on_call.url}{LIST}/preview?do=discard-selected&id={timed_out.id}")
    sees(on_call, "A discard doesn't refund", caution)
    page.locator("#confirm").click()
    sees(on_call, "1 of 1 discarded", caution)
    page.goto(f"{on_call.url}/events/{timed_out.event_id}")
    sees(on_call, caution)
    expect(page.get_by_text("never applied")).to_have_count(0)

    page.goto(f"{on_call.url}/events/{half_refunded.event_id}")
    sees(on_call, "Fix the on_give_up callback", "runs only the refund")
    page.get_by_role("button", name="Replay…").click()
    page.locator("#confirm").click()
    sees(on_call, "ran its on_give_up callback")
    assert (sorted(refunds), len(service.calls)) == ([2, 2, 3], 3)

    page.goto(f"{on_call.url}{LIST}?channel=C")
    on_call.fits()
    page.get_by_role("link", name="compensated events").click()
    expect(page.locator("#letters tbody tr")).to_contain_text(["orders:C"])
    expect(page.locator("#letters button")).to_have_count(0)
    on_call.fits()
    page.locator("#letters").get_by_role("link", name="order.paid").click()
    sees(on_call, "compensated it")
    page.goto(f"{on_call.url}{LIST}/preview?do=replay-selected&id={page.url.rpartition('/')[2]}")
    sees(on_call, "already compensated")


def test_the_page_of_a_retrying_event_says_that_its_refund_has_begun(engine, service, start_task, open_at):
    def refund(session, event, error):
        raise RetryLater("the wallet is closed", after=3600)

    service.errors = {1: [GiveUp("refused")]}
    relay = start_task(on_give_up=refund, compensates=True)
    (event,) = record(relay, engine, [order("A", 1)])
    wait_until(lambda: any("wallet" in each.last_error for each in relay.retries.list()))
    on_call = open_at(relay, f"/events/{event.event_id}")
    sees(on_call, "A retry makes no call", "An earlier refund may have taken effect")


def test_a_webhook_may_have_delivered_its_dead_letter(engine, make_relay, start_consumer, open_at):
    with closing(Backend(lambda events: 500 if any(event["data"] == 1 for event in events) else 200)) as backend:
        relay = make_relay(engine, [ORDERS], start=False, webhook_secret=SECRET, max_attempts=1, **FAST)
        relay.webhook("billing", stream="orders", url=backend.start().url)
        # A backend that accepts nothing has an outage, which makes no dead letter.
        event, _ = record(relay.start(), engine, [order("A", 1), order("B", 2)])
        letters_of(relay, 1)
        caution = f"A call may have succeeded although it failed here. Look up the idempotency key {event.event_id}"
        on_call = open_at(relay, f'{LIST}?channel="{event.event_id}",')
        page = on_call.page
        on_call.fits()
        page.get_by_role("link", name="find the event").click()
        sees(on_call, caution, "A replay sends the event again")
        page.get_by_role("button", name="Discard…").click()
        sees(on_call, caution)
        page.locator("#confirm").click()
        sees(on_call, "1 of 1 discarded", caution)
        page.goto(f"{on_call.url}/find?q='{event.event_id}',")
        expect(page).to_have_url(f"{on_call.url}/events/{event.event_id}")
        sees(on_call, "has stopped trying this event", caution)


def test_an_outbox_letter_stays_behind_an_older_one(engine, producer, open_at):
    _, second = outbox.record(producer, engine, count=2)
    outbox.make_dead(engine)
    outbox.make_dead(engine, "sequence = 1", "ERR too large")
    on_call = open_at(producer, f"/events/{second.event_id}")
    page = on_call.page
    page.get_by_role("button", name="Replay…").click()
    sees(on_call, "Replay 1 dead letter?", "1 event is behind older dead letters", "ERR too large")
    page.locator("#confirm").click()
    sees(on_call, "Nothing was replayed", "held back")
    page.get_by_role("link", name="Replay them with the older ones…").click()
    sees(on_call, "Replay 2 dead letters?")
    page.locator("#confirm").click()
    sees(on_call, "2 of 2 queued")
    assert outbox.column(engine, "SELECT status FROM zzol_outbox_event") == ["PENDING", "PENDING"]


def test_queued_replays_can_be_seen_and_stopped(engine, producer, open_at):
    for number in (1, 2, 3, 4):
        outbox.add_consumer_dead_letter(engine, number)
    on_call = open_at(producer, LIST)
    page = on_call.page
    page.get_by_role("button", name="Replay all…").click()
    sees(on_call, "For a task or webhook, a call may have succeeded")
    page.locator("#confirm").click()
    sees(on_call, "4 of 4 queued", "Stop the queued replays")
    job = page.url
    page.goto(f"{on_call.url}{LIST}")
    page.get_by_role("link", name="Queued replays 4").click()
    page.locator("input[name=id][value='4']").check()
    on_call.fits()
    page.get_by_role("button", name="Stop selected").click()
    sees(on_call, "The stopped replays are dead letters again", "Queued replays 3")
    page.goto(f"{on_call.url}{LIST}/3")
    on_call.fits()
    page.get_by_role("button", name="Stop this replay").click()
    expect(page.locator("#letters tbody tr")).to_have_count(2)
    page.goto(job)
    page.get_by_role("button", name="Stop the queued replays").click()
    sees(on_call, "4 replays were stopped", "by ann (dashboard)")
    assert producer.consumer_dead_letters.count() == 4
