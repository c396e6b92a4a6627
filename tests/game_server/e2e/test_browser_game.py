"""A whole evening in real browsers: create a room, join by link, play both games, spin the wheel."""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any, Self

import msgspec
import pytest
from playwright.async_api import Browser, Page

from game_server.rules.settings import Rules

pytestmark = [pytest.mark.browsers, pytest.mark.asyncio(loop_scope="module")]

RULES = Rules(
    away=120_000,
    score_board=120_000,
    roulette=120_000,
    games={
        "cards": {"intro": 300, "round": 120_000, "reveal": 900, "rounds": 2},
        "racing": {"countdown": 500, "length": 400, "limit": 120_000},
    },
)
SIZES = {"phone": {"width": 360, "height": 740}, "desktop": {"width": 1280, "height": 800}}


class Player:
    """A browser. ``problems`` has all errors of the page."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.problems: list[str] = []
        self.sockets: list[str] = []
        page.on("websocket", lambda socket: self.sockets.append(socket.url))
        page.on("pageerror", lambda error: self.problems.append(str(error)))
        page.on(
            "console",
            lambda message: (
                self.problems.append(message.text)
                if message.type == "error" and "WebSocket" not in message.text and "Failed to load" not in message.text
                else None
            ),
        )

    @classmethod
    async def open(cls, browser: Browser, url: str, size: str = "phone", **options: Any) -> Self:
        context = await browser.new_context(viewport=SIZES[size], reduced_motion="reduce", **options)  # type: ignore[arg-type]
        page = await context.new_page()
        page.set_default_timeout(30_000)
        player = cls(page)
        await page.goto(url)
        return player

    async def screen(self, name: str) -> None:
        await self.page.wait_for_selector(f"#screen[data-screen={name}]")

    async def _enter(self, name: str, button: str) -> None:
        await self.page.fill("#name", name)
        # Before that, the page refuses the click.
        await self.page.wait_for_selector("#connection[data-state=open]")
        await self.page.click(button)
        await self.screen("lobby")

    async def create(self, name: str) -> str:
        await self._enter(name, "#create")
        return (await self.page.inner_text(".bigcode")).strip()

    async def join(self, name: str) -> None:
        await self._enter(name, "#join")

    async def press(self, button: str, until: str) -> None:
        """Press the button until the page has what ``until`` selects. The server may refuse some attempts."""
        # One step in the browser. Otherwise a late answer could bring the next screen between the check and the click.
        await self.page.wait_for_function(
            """([button, until]) => {
                if (document.querySelector(until)) return true;
                const found = document.querySelector(button);
                if (found?.checkVisibility()) found.click();
            }""",
            arg=[button, until],
            polling=300,
        )

    async def go_on(self, screen: str) -> None:
        await self.press("#next", f"#screen[data-screen={screen}]")

    async def pick(self, round_: int) -> None:
        await self.page.click(".playing:not(:disabled) >> nth=0", trial=True)
        # After the last pick of a round, the card soon moves to the hand, or the scores come.
        picked = f".playing.mine, .hands .me .chip:nth-child({round_}), #screen[data-screen=scoreboard]"
        await self.press(".playing:not(:disabled)", picked)

    async def run(self) -> None:
        await self.page.wait_for_selector("#tap:not(:disabled)")
        while await self.page.is_visible("#tap:not(:disabled)"):
            await self.page.evaluate(
                "for (let i = 0; i < 12; i++) document.querySelector('#tap')"
                "?.dispatchEvent(new PointerEvent('pointerdown', {cancelable: true}))"
            )
            await asyncio.sleep(0.2)

    async def standings(self) -> list[str]:
        await self.screen("scoreboard")
        # The white space of inner texts would depend on whether the list is laid out already.
        lines = await self.page.locator(".standings li").all_text_contents()
        assert lines
        # The units are translated.
        return ["".join(line.split()).replace("초", "s").replace("점", "points") for line in lines]


@contextlib.asynccontextmanager
async def workers(database_url: str, redis_url: str) -> AsyncIterator[tuple[int, str]]:
    """Run ``python -m game_server --workers 2``. Yields the parent's process id and the URL of the page."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "game_server", "--workers", "2", "--port", "0", "--migrate", "--log-level", "CRITICAL"),
        *("--routed", "--rules", json.dumps(msgspec.to_builtins(RULES))),
        cwd=Path(__file__).resolve().parents[3],
        env={**os.environ, "ZZOL_DATABASE_URL": database_url, "ZZOL_REDIS_URL": redis_url},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        async with asyncio.timeout(30):
            line = (await process.stdout.readline()).decode()
        yield process.pid, line.split()[1].rstrip("/")
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        async with asyncio.timeout(30):
            await process.wait()


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def each(players: list[Player], selector: str) -> Awaitable[Any]:
    """Wait until every player sees it."""
    return asyncio.gather(*(player.page.wait_for_selector(selector) for player in players))


async def check_standings(players: list[Player]) -> None:
    """All see the same scores."""
    boards = [await player.standings() for player in players]
    assert boards == [boards[0]] * len(players)


@pytest.mark.regular
@pytest.mark.timeout(240)
@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="finds the workers in /proc")
async def test_all_browsers_show_the_same_evening_while_workers_die_and_redis_restarts(
    database_url, own_redis, browser
):
    """One worker is killed during a game, then the other one, and then Redis restarts."""
    async with workers(database_url, own_redis.url) as (parent, url):
        ann = await Player.open(browser, url)
        code = await ann.create("Ann <b>")
        shard = str(await ann.page.get_attribute(".qr", "src")).partition("?shard=")[2]
        bob = await Player.open(browser, f"{url}/{code}?shard={shard}", "desktop")
        await bob.join("Bób")
        assert {socket.partition("/ws")[2] for socket in bob.sockets} == {f"?shard={shard}"}
        cid = await Player.open(browser, f"{url}/{code.lower()}", locale="ko-KR")
        await cid.join("커피콩")
        players = [ann, bob, cid]
        for player in (bob, cid):
            await player.page.click("#ready")
        await ann.page.click("#start:not(:disabled)")
        for player in players:
            await player.screen("cards")
            await player.pick(1)
        for pid in children(parent):
            os.kill(pid, signal.SIGKILL)
            while len(children(parent)) < 2 or pid in children(parent):
                await asyncio.sleep(0.05)
            await each(players, "#connection[data-state=open]")
        for player in players:
            await player.pick(2)
        await check_standings(players)
        await asyncio.to_thread(own_redis.restart)
        await ann.go_on("roulette")
        await ann.go_on("race")
        await asyncio.gather(*(player.run() for player in players))
        await check_standings(players)
        await ann.go_on("roulette")
        await ann.page.click("#next")
        await each(players, ".roulette.over .payer")
        payers = {(await player.page.inner_text(".payer .name")).strip() for player in players}
        assert len(payers & {"Ann <b>", "Bób", "커피콩"}) == len(payers) == 1
        await ann.page.wait_for_selector(".lead:has-text('✓')")
        assert [player.problems for player in players] == [[], [], []]
