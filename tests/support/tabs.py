"""Fixtures: a test with ``tab`` runs in Chromium and in Firefox. The tests of a file share one process of each.

Playwright needs a Firefox of its own making, and loses a page that comes back from the back/forward cache. So a tab
speaks the browser's own protocol: the DevTools protocol with Chromium, and WebDriver BiDi with Firefox.
"""

import abc
import asyncio
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from websockets.asyncio.client import ClientConnection, connect

from tests.support.browser import find_firefox, launch_options
from tests.support.waiting import wait_until
from zzol_relay.embedded.process import ChildProcess

_TIMEOUT_SECONDS = 90
_WHOLE_CHROMIUM = shutil.which("chromium")
"""The headless shell has no back/forward cache."""
_CHROMIUM_ARGUMENTS = [
    "--headless",
    "--no-first-run",
    "--ignore-certificate-errors",
    "--disable-dev-shm-usage",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
_FIREFOX_PREFERENCES = {
    # Do not contact other hosts. For a driven browser, Firefox itself turns off updates and the like.
    "network.dns.disabled": True,
    "network.proxy.type": 0,
    "network.trr.mode": 5,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "services.settings.server": "data:,#remote-settings-dummy/v1",
    "datareporting.policy.dataSubmissionEnabled": False,
    "dom.push.connection.enabled": False,
    # Start fewer processes.
    "dom.ipc.processPrelaunch.enabled": False,
    "browser.newtabpage.enabled": False,
    # Save downloads in browser.download.dir.
    "browser.download.folderList": 2,
}


class BrowserError(Exception):
    """A command or a script has failed."""


class Tab(abc.ABC):
    """A page with cookies and connections of its own."""

    caches_listening_pages: bool
    """Whether a page with an open ``EventSource`` goes into the back/forward cache."""

    def __init__(self, socket: ClientConnection) -> None:
        self._socket = socket
        self._ids = itertools.count(1)

    async def goto(self, url: str) -> None:
        """Returns when the page is loaded."""
        await self.evaluate("window.isLeft = true")
        await self._navigate(url)
        await self.becomes("!window.isLeft && document.readyState", "complete")

    async def evaluate(self, script: str) -> Any:
        """Run statements in the page. Returns the value of the last one, awaited and by way of JSON."""
        expression = f"Promise.resolve((0, eval)({json.dumps(script)})).then((value) => JSON.stringify(value ?? null))"
        return json.loads(await self._evaluate(expression))

    async def becomes(self, script: str, expected: Any = True) -> None:
        """Wait for a value. The script may fail meanwhile, for example between two pages."""
        found: Any = "no answer"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                while True:
                    try:
                        found = await self.evaluate(script)
                    except BrowserError as error:
                        found = error
                    if found == expected:
                        return
                    await asyncio.sleep(0.05)
        raise AssertionError(f"{script} is {found!r}, not {expected!r}")

    @abc.abstractmethod
    async def open(self) -> None: ...

    @abc.abstractmethod
    async def close(self) -> None: ...

    @abc.abstractmethod
    async def _navigate(self, url: str) -> None: ...

    @abc.abstractmethod
    async def _evaluate(self, expression: str) -> str: ...

    async def _call(self, method: str, params: dict[str, Any], **more: Any) -> Any:
        id_ = next(self._ids)
        await self._socket.send(json.dumps({"id": id_, "method": method, "params": params, **more}))
        answer: dict[str, Any] = {}
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            while answer.get("id") != id_:
                answer = json.loads(await self._socket.recv())
        if "error" in answer:
            raise BrowserError(f"{method}: {answer}")
        return answer["result"]


class _ChromiumTab(Tab):
    caches_listening_pages = _WHOLE_CHROMIUM is not None

    async def open(self) -> None:
        self._profile = await self._call("Target.createBrowserContext", {})
        await self._call("Browser.setDownloadBehavior", {"behavior": "deny", **self._profile})
        target = await self._call("Target.createTarget", {"url": "about:blank", **self._profile})
        self._session = await self._call("Target.attachToTarget", {"flatten": True, **target})

    async def close(self) -> None:
        await self._call("Target.disposeBrowserContext", self._profile)

    async def _navigate(self, url: str) -> None:
        await self._call("Page.navigate", {"url": url}, **self._session)

    async def _evaluate(self, expression: str) -> str:
        request = {"expression": expression, "awaitPromise": True, "userGesture": True}
        answer = await self._call("Runtime.evaluate", request, **self._session)
        if "exceptionDetails" in answer:
            raise BrowserError(answer["result"].get("description"))
        return answer["result"]["value"]


class _FirefoxTab(Tab):
    caches_listening_pages = False

    async def open(self) -> None:
        await self._call("session.new", {"capabilities": {"alwaysMatch": {"acceptInsecureCerts": True}}})
        self._profile = await self._call("browser.createUserContext", {})
        created = await self._call("browsingContext.create", {"type": "tab", **self._profile})
        self._target = {"context": created["context"]}

    async def close(self) -> None:
        await self._call("browser.removeUserContext", self._profile)
        await self._call("session.end", {})

    async def _navigate(self, url: str) -> None:
        await self._call("browsingContext.navigate", {"url": url, **self._target})

    async def _evaluate(self, expression: str) -> str:
        request = {"expression": expression, "target": self._target, "awaitPromise": True, "userActivation": True}
        answer = await self._call("script.evaluate", request)
        if answer["type"] == "exception":
            raise BrowserError(answer["exceptionDetails"]["text"])
        return answer["result"]["value"]


class Browser(NamedTuple):
    address: str
    kind_of_tab: type[Tab]

    @contextlib.asynccontextmanager
    async def tab(self) -> AsyncIterator[Tab]:
        """Only one at a time, because Firefox allows only one session."""
        async with connect(self.address, proxy=None, ping_interval=None, open_timeout=_TIMEOUT_SECONDS) as socket:
            tab = self.kind_of_tab(socket)
            await tab.open()
            try:
                yield tab
            finally:
                await tab.close()


def _chromium_command(directory: Path) -> list[str]:
    options = launch_options()
    program = _WHOLE_CHROMIUM or options["executable_path"]
    return [program, *options["args"], *_CHROMIUM_ARGUMENTS, f"--user-data-dir={directory}"]


def _firefox_command(directory: Path) -> list[str]:
    preferences = _FIREFOX_PREFERENCES | {"browser.download.dir": str(directory)}
    lines = [f"user_pref({json.dumps(name)}, {json.dumps(value)});\n" for name, value in preferences.items()]
    (directory / "user.js").write_text("".join(lines))
    return [find_firefox(), "--headless", "--no-remote", "--profile", str(directory)]


@contextlib.contextmanager
def running_browser(name: str, directory: Path) -> Iterator[Browser]:
    is_firefox = name == "firefox"
    command = _firefox_command(directory) if is_firefox else _chromium_command(directory)
    # With the second variable, Firefox ends rather than connect to another host.
    env = os.environ | {"HOME": str(directory), "MOZ_DISABLE_NONLOCAL_CONNECTIONS": "1"}
    log = directory / "browser.log"
    with log.open("wb") as output:
        child = ChildProcess(
            [*command, "--remote-debugging-port=0", "about:blank"], stdout=output, stderr=output, env=env
        )

    def addresses() -> list[str]:
        return re.findall(r"listening on (ws://\S+)\n", log.read_text(errors="replace"))

    try:
        wait_until(addresses, _TIMEOUT_SECONDS)
        address = addresses()[0]
        yield Browser(f"{address}/session", _FirefoxTab) if is_firefox else Browser(address, _ChromiumTab)
    finally:
        child.end(10)
        # Debian's command is a script, which leaves the browser itself running when it ends.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)


@pytest.fixture(scope="module", params=["chromium", "firefox"])
def each_browser(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with running_browser(request.param, tmp_path_factory.mktemp(request.param)) as browser:
        yield browser


@pytest.fixture
async def tab(each_browser: Browser) -> AsyncIterator[Tab]:
    async with each_browser.tab() as tab:
        yield tab
