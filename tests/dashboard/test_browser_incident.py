"""An incident in a real browser: 5,000 dead letters have three causes, and the fix for one of them is incomplete."""

# ruff: noqa: F811

import itertools
import string
import uuid
from typing import Any

import msgspec
import pytest
from playwright.sync_api import expect
from sqlalchemy import Engine, func, select

from tests.dashboard.browser_pages import SIZES, _database_kind, browser, open_page  # noqa: F401 - fixtures
from tests.support.consumers import add_entry, write
from tests.support.databases import TABLES
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables"), pytest.mark.timeout(240)]

DEAD = TABLES.inbox_dead_letter
CAUSES = {"order.paid": 3610, "order.shipped": 1310, "order.refunded": 80}
"""Dead letters by event type. Each type fails in its own way."""
ERRORS = {"order.paid": "no wallet in game", "order.shipped": "KeyError", "order.refunded": "the bank does not answer"}
KEYS = ["".join(letters) for letters in itertools.combinations(string.ascii_uppercase, 4)][::50]
FIRST_KEY = "WXYZ"


class Billing:
    is_bank_fixed = False

    def handle(self, session: Any, event: Any) -> None:
        if event.type == "order.paid":
            raise LookupError(f"no wallet in game {event.key}")
        if event.type == "order.shipped":
            raise KeyError("address")
        if not self.is_bank_fixed:
            raise RuntimeError("the bank does not answer")
        if event.data >= 50:
            raise ValueError("the refund is too large")
        write(session, event)


def copy_dead_letters(engine: Engine) -> None:
    """Copy the rows that the consumer has written for each cause, with other ids, channels and data."""
    tables = (DEAD, TABLES.failure, TABLES.inbox)
    serials = itertools.count(1)
    with engine.begin() as connection:
        for dead in connection.execute(select(DEAD)).all():
            changes = [_changes(dead, next(serials), data) for data in range(1, CAUSES[dead.event_type])]
            for table in tables:
                row = connection.execute(select(table).filter_by(event_id=dead.event_id)).one()._asdict()
                row.pop("id", None)
                copies = [{name: changed.get(name, value) for name, value in row.items()} for changed in changes]
                connection.execute(table.insert(), copies)


def _changes(dead: Any, serial: int, data: int) -> dict[str, Any]:
    event_id = uuid.UUID(int=serial)
    key = KEYS[serial % len(KEYS)]
    fields = msgspec.msgpack.decode(dead.fields)
    fields |= {"id": str(event_id).encode(), "subject": f"orders:{key}".encode(), "data": str(data).encode()}
    return {
        "event_id": event_id.bytes,
        "entry_id": f"{serial}-0",
        "channel": f"orders:{key}",
        "fields": msgspec.msgpack.encode(fields),
        "last_error": dead.last_error.replace(FIRST_KEY, key),
    }


def test_find_the_causes_fix_one_and_read_the_result(
    engine,
    effects,
    start_consumer,
    redis_client,
    producer,
    tmp_path,
    open_page,
):
    def stored(**values: Any) -> str:
        with engine.connect() as connection:
            return f"{connection.scalar(select(func.count()).select_from(DEAD).filter_by(**values)):,}"

    def check_layout(name: str) -> None:
        on_call.fits()
        for device, size in SIZES.items():
            page.set_viewport_size(size)
            page.screenshot(path=tmp_path / f"{name}-{device}.png")

    def expect_result(*numbers: str) -> None:
        assert tuple(stored(status=status, replays=1) for status in ("DONE", "DEAD_LETTER", "PENDING")) == numbers
        expect(page.locator("[data-outcome]")).to_have_text(list(numbers))
        expect(page.locator("#job")).not_to_contain_text("Done.")
        expect(page.locator("#dead-letters-entrance .pill")).to_have_text(stored(status="DEAD_LETTER"))

    billing = Billing()
    consumer = start_consumer(billing.handle, max_attempts=1)
    entry_ids = [add_entry(redis_client, FIRST_KEY, 0, type=type) for type in CAUSES]
    wait_until(lambda: stored() == "3")
    consumer.stop()
    copy_dead_letters(engine)
    assert stored(status="DEAD_LETTER") == "5,000"

    on_call = open_page(producer)
    page = on_call.page
    on_call.log_in()
    page.goto(f"{on_call.url}/find?q={entry_ids[0]}")
    page.locator("main").get_by_role("link", name="order.paid").click()
    expect(page.locator("main")).to_contain_text(ERRORS["order.paid"])
    page.locator("#dead-letters-entrance a").click()
    expect(page.locator(".tabs .pill")).to_have_text(["0", "5,000"])
    causes = page.locator(".causes > li")
    expect(causes.locator(".cause .number")).to_have_text([stored(event_type=type) for type in CAUSES])
    expect(causes).to_contain_text(list(ERRORS.values()))
    expect(causes).to_contain_text(["billing"] * 3)
    expect(causes).to_contain_text(["test_browser_incident.py:"] * 3)
    check_layout("causes")

    causes.last.get_by_role("button", name="Replay these").click()
    page.get_by_role("button", name="Replay 80").click()
    expect(page.locator("[data-state=done]")).to_contain_text("80 of 80")
    expect_result("0", "0", "80")

    billing.is_bank_fixed = True
    start_consumer(billing.handle, max_attempts=1)
    wait_until(lambda: stored(status="PENDING") == "0", timeout=150)
    expect_result("50", "30", "0")
    assert sorted(number for _, number in effects.all()) == list(range(50))
    expect(page.locator("#items .pill")).to_have_text(["succeeded"] * 50)
    check_layout("result")

    page.get_by_role("link", name="Show the failures").click()
    expect(page.locator("#items .why")).to_have_text(["Latest error: ValueError: the refund is too large"] * 30)
    check_layout("failures")
    page.get_by_role("link", name="Back to the list").click()
    expect(causes.locator(".cause .number")).to_have_text(
        [stored(event_type=type, status="DEAD_LETTER") for type in CAUSES]
    )
