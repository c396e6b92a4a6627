"""Opens the dashboard with Playwright. Import this module only in the ``browsers`` tier."""

import contextlib
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from playwright.sync_api import Browser, Dialog, Page, expect, sync_playwright

from tests.support.browser import launch_options
from tests.support.dashboard import PASSWORD, READONLY, served
from zzol_relay import Relay

# A machine that runs the whole suite is slow at times; nobody waits longer for what is there.
expect.set_options(timeout=20_000)

SIZES = {"phone": {"width": 360, "height": 740}, "desktop": {"width": 1280, "height": 800}}


@pytest.fixture(scope="session")
def _database_kind() -> str:
    # Clients see no difference between the servers.
    return "mariadb"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        found = playwright.chromium.launch(**launch_options())
        yield found
        found.close()


class OnCall:
    """A page in a browser, with the problems that the browser reported."""

    def __init__(self, page: Page, url: str) -> None:
        self.page = page
        self.url = url
        self.problems: list[str] = []
        page.set_default_timeout(30_000)
        page.on("pageerror", lambda error: self.problems.append(str(error)))
        page.on("dialog", self._refuse)
        page.on("console", lambda said: self.problems.append(said.text) if _is_problem(said) else None)
        page.on("request", lambda request: None if request.url.startswith(("http://127.0.0.1", "data:"))
                else self.problems.append(request.url))  # fmt: skip

    def _refuse(self, dialog: Dialog) -> None:
        self.problems.append(dialog.message)
        dialog.dismiss()

    def log_in(self, password: str = PASSWORD, name: str = "ann") -> None:
        self.page.goto(f"{self.url}/")
        self.page.get_by_label("Your name").fill(name)
        self.page.get_by_label("Password").fill(password)
        self.page.get_by_role("button", name="Log in").click()
        expect(self.page.get_by_role("heading", name="Overview")).to_be_visible()

    def open_from_more(self, name: str) -> None:
        self.page.locator("#more summary").click()
        self.page.get_by_role("link", name=name).click()

    def fits(self) -> None:
        """Check that the page does not scroll sideways on a phone."""
        self.page.wait_for_load_state()
        self.page.set_viewport_size(SIZES["phone"])  # type: ignore[arg-type]
        width = self.page.evaluate("document.documentElement.scrollWidth")
        assert width <= 360, width
        hidden = "[...document.querySelectorAll('.scroll')].filter((box) => box.scrollWidth > box.clientWidth).length"
        assert self.page.evaluate(hidden) == 0, "no column is off the screen"
        self.page.set_viewport_size(SIZES["desktop"])  # type: ignore[arg-type]

    def stop_the_clock(self) -> None:
        """From now on, the timers of pages fire only in ``page.clock.run_for``."""
        self.page.clock.install(time=0)
        self.page.clock.pause_at(3600)

    def shorten_pauses(self) -> None:
        """From now on, the timers of pages fire ten times as early."""
        self.page.add_init_script("const later = setTimeout; window.setTimeout = (call, ms) => later(call, ms / 10)")


def _is_problem(said: Any) -> bool:
    # A stream of news that ends with its server, and answers that a test asks for, are no mistakes of the page.
    return said.type in ("error", "warning") and not re.search("Failed to load|net::ERR|EventSource", said.text)


@pytest.fixture
def open_page(browser: Browser) -> Iterator[Callable[..., OnCall]]:
    """``open_page(relay, **options)`` opens the relay's dashboard. The test fails if the browser reports a problem."""
    with contextlib.ExitStack() as stack:
        opened: list[OnCall] = []

        def make(relay: Relay, prefix: str = "", port: int | None = None, **options: Any) -> OnCall:
            given = {"password": PASSWORD, "readonly_password": READONLY} | options
            at = stack.enter_context(served(relay.dashboard(**given))) if port is None else port
            context = browser.new_context(viewport=SIZES["desktop"], reduced_motion="reduce")  # type: ignore[arg-type]
            stack.callback(context.close)
            found = OnCall(context.new_page(), f"http://127.0.0.1:{at}{prefix}")
            opened.append(found)
            return found

        yield make
        for each in opened:
            assert each.problems == []


@pytest.fixture
def open_at(open_page):
    def open_at(relay, path):
        relay.beat()
        on_call = open_page(relay)
        on_call.log_in()
        on_call.page.goto(f"{on_call.url}{path}")
        return on_call

    return open_at


def sees(on_call, *texts):
    for text in texts:
        expect(on_call.page.get_by_role("main")).to_contain_text(text, use_inner_text=True)
    on_call.fits()
