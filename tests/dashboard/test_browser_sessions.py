"""Double clicks, logouts and lost connections in a browser, with the dashboard mounted in FastAPI."""

# ruff: noqa: F811

import re
from contextlib import ExitStack
from datetime import timedelta

import pytest
from fastapi import FastAPI
from playwright.sync_api import expect

from tests.dashboard.browser_pages import _database_kind, browser, open_page  # noqa: F401
from tests.support.dashboard import PASSWORD, served

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables")]


def mounted(relay):
    app = FastAPI()
    app.mount("/outbox", relay.dashboard(password=PASSWORD))
    return served(app)


@pytest.fixture
def ann(open_page, producer):
    with mounted(producer) as port:
        on_call = open_page(producer, "/outbox", port)
        on_call.log_in()
        yield on_call


def test_the_second_click_on_resume_lifts_no_other_pause(ann, producer):
    for name in ("billing", "ranking"):
        producer.pauses.pause("consumer", name, reason="the bank is down", force=True)
    page = ann.page
    ann.open_from_more("Pauses")
    box = page.get_by_role("button", name="Resume").first.bounding_box()
    spot = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
    with page.expect_navigation():
        page.mouse.click(*spot)
    page.mouse.click(*spot)
    expect(page.get_by_role("status")).to_have_text("The pause of the consumer billing is lifted.")
    ann.fits()
    page.get_by_role("link", name="Back to the pauses").click()
    # The same half of a double click, if it lands on a page that has a button there.
    page.get_by_role("button", name="Resume").dispatch_event("click", {"detail": 2})
    page.reload()
    assert [pause.name for pause in producer.pauses.list()] == ["ranking"]


def test_a_logout_closes_the_overview_of_another_process(ann, worker):
    with mounted(worker) as port:
        other, second_tab = ann.page.context.new_page(), ann.page.context.new_page()
        other.goto(f"http://127.0.0.1:{port}/outbox/")
        expect(other.locator("#link")).to_have_text("live")
        second_tab.goto(f"{ann.url}/pauses")
        ann.open_from_more("Pauses")
        second_tab.get_by_role("button", name="Log out").click()
        expect(other.get_by_label("Password")).to_be_visible()
    page = ann.page
    page.get_by_label("What to pause").select_option("all")
    page.get_by_label("Reason").fill("a deploy")
    page.get_by_role("button", name="Pause").click()
    expect(page.get_by_role("alert")).to_contain_text("nothing was changed")
    page.get_by_label("Your name").fill("Ann")
    for password in ("a-wrong-password", PASSWORD):
        page.get_by_label("Password").fill(password)
        with page.expect_navigation():
            page.keyboard.press("Enter")
    expect(page.locator(".who .name")).to_have_text("Ann")
    expect(page.get_by_text("Nothing is paused.")).to_be_visible()


def test_an_overview_without_a_connection_says_that_the_state_is_unknown(open_page, producer):
    with ExitStack() as first:
        on_call = open_page(producer, "/outbox", first.enter_context(mounted(producer)))
        on_call.log_in()
        page = on_call.page
        expect(page.locator("#link")).to_have_text("live")
    expect(page.locator("#verdict")).to_contain_text(re.compile(r"unknown.* since \d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC"))
    expect(page.locator("#tiles")).to_have_css("opacity", "0.6")
    on_call.fits()
    update = '<section id="verdict">Back again</section>'.replace('"', '\\"')
    page.route("**/live", lambda route: route.fulfill(
        content_type="text/event-stream", body=f'data: "{update}"\n\nevent: again\ndata: \n\n'
    ))  # fmt: skip
    expect(page.locator("#verdict")).to_have_text("Back again")
    expect(page.locator("#tiles")).to_have_css("opacity", "1")


def test_a_scheduled_event_is_canceled_from_its_row(ann, producer, engine):
    with producer.begin(engine) as connection:
        for prize in ("gold", "silver"):
            producer.record(connection, "room:ABCD", "tournament.ended", {"prize": prize}, at=timedelta(days=12))
    page = ann.page
    page.goto(f"{ann.url}/scheduled?q=ABCD")
    ann.fits()
    page.get_by_role("link", name="Cancel…").first.click()
    expect(page.locator(".payload")).to_contain_text("gold")
    ann.fits()
    page.get_by_role("button", name="Cancel this event").dblclick()
    expect(page.get_by_role("status")).to_contain_text("ann (dashboard) canceled the event")
    expect(page.get_by_role("textbox")).to_have_value("ABCD")
    expect(page.get_by_role("link", name="Cancel…")).to_have_count(1)
