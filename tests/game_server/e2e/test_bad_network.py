"""Phones with a bad network and careless input, at a real game server."""

import asyncio
import contextlib
import time
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
import redis

from game_server import presence, server
from game_server.rules.settings import Rules
from loadtest.harness.proxy import TcpProxy
from tests.support.browser_player import Player
from tests.support.game import SHORT, playing, prepare, serving
from tests.support.outbox import column, execute
from tests.support.waiting import until

pytestmark = [pytest.mark.browsers, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(120)]

GRACE = presence.GRACE
LOST_AFTER = server._LOST_AFTER
PATIENT = Rules(games={"cards": {"intro": 0, "round": 600_000}, "racing": {"countdown": 0, "length": 100_000}})


class Party:
    """A game server, with phones that each have their own network, and bots."""

    def __init__(self, stack, browser, engine, redis):
        self._stack, self._browser, self._engine = stack, browser, engine
        self._running = contextlib.AsyncExitStack()
        stack.push_async_callback(self._running.aclose)
        self._url = ""
        self.redis = redis

    async def start(self, rules=PATIENT):
        port = urlsplit(self._url).port or 0
        self.server, self._url = await self._running.enter_async_context(
            serving(self._engine, self.redis.url, rules=rules, port=port)
        )

    async def add_server(self):
        """Start a second server, and return its port."""
        _, url = await self._running.enter_async_context(serving(self._engine, self.redis.url))
        return urlsplit(url).port

    async def reboot_without_redis(self):
        """Kill Redis, which keeps nothing, and restart the only server."""
        await asyncio.to_thread(self.redis.kill)
        await self._running.aclose()
        await self.start()

    async def go_back_to_the_snapshot(self, while_down=lambda: None):
        """Restart Redis from its last ``SAVE``, and the only server."""
        await asyncio.to_thread(self.redis.kill)
        await self._running.aclose()
        while_down()
        await asyncio.to_thread(self.redis.start)
        await self.start()

    def save_redis(self):
        with redis.Redis.from_url(self.redis.url) as client:
            client.save()

    async def phone(self, path="", **options):
        network = self._stack.enter_context(TcpProxy("127.0.0.1", urlsplit(self._url).port))
        origin = f"http://127.0.0.1:{network.port}"
        phone = await Player.open(self._browser, f"{origin}/{path}", **options)
        phone.network, phone.origin = network, origin
        self._stack.push_async_callback(phone.page.context.close)
        return phone

    async def bot(self, name):
        return (await self._stack.enter_async_context(playing([self._url], name)))[0]

    async def host_and_guest(self, **options):
        """A bot, Ann, is the host. Bob has joined on a phone, and is ready."""
        ann = await self.bot("Ann")
        await ann.create()
        bob = await self.phone(ann.code, **options)
        await bob.join("Bob")
        await bob.page.click("#ready")
        await ann.until(lambda room: room["players"][-1]["ready"])
        return ann, bob


@pytest_asyncio.fixture(loop_scope="module")
async def party(browser, sqlite_engine, own_redis, monkeypatch):
    monkeypatch.setattr(presence, "GRACE", 0.5)
    monkeypatch.setattr(server, "_LOST_AFTER", 1.0)
    prepare(sqlite_engine)
    async with contextlib.AsyncExitStack() as stack:
        yield Party(stack, browser, sqlite_engine, own_redis)


def go_offline(phone):
    phone.network.refuse()
    phone.network.cut()


async def go_online(phone):
    phone.network.heal()
    await phone.page.evaluate("dispatchEvent(new Event('online'))")


@pytest.mark.parametrize(
    ("locale", "paused", "resumes"), [("en-US", "is paused", "resumes in"), ("ko-KR", "일시 정지", "후 게임이")]
)
async def test_a_round_of_cards_is_paused_while_redis_is_down(locale, paused, resumes, party):
    await party.start(Rules(games={"cards": {"intro": 0, "round": 5_000}}))
    ann, bob = await party.host_and_guest(locale=locale)
    await ann.ask(op="start", phase=0)
    room = await ann.until(lambda room: room["game"] and room["game"]["picking"])
    await asyncio.to_thread(party.redis.kill)
    await bob.page.wait_for_selector(f"#trouble:has-text('{paused}')")
    await until(lambda: party.server.rooms.now(ann.code) > room["ends"] + 500, timeout=20)
    await asyncio.to_thread(party.redis.start)
    await bob.page.wait_for_selector(f"#trouble:has-text('{resumes}')")
    await bob.page.click(".playing >> nth=4")
    await ann.until(lambda room: any(room["game"]["owners"]))
    assert ann.room["phase"] == room["phase"]
    assert [card for card, owner in enumerate(ann.room["game"]["owners"]) if owner] == [4]
    assert await bob.page.is_hidden("#trouble")


@pytest.mark.release
async def test_a_host_whose_page_is_frozen_for_20_seconds_still_has_the_room(party):
    """A phone freezes a background tab and drops its connection. Meanwhile, a friend follows the link."""
    await party.start(Rules())
    ann = await party.phone()
    code = await ann.create("Ann")
    await ann.page.evaluate("window.ticks = []; setInterval(() => ticks.push(Date.now()), 100)")
    await ann.page.wait_for_function("() => ticks.length")
    devtools = await ann.page.context.new_cdp_session(ann.page)
    # Unlike the lifecycle state "frozen", this also stops a page that Playwright keeps visible.
    await devtools.send("Debugger.enable")
    await devtools.send("Debugger.pause")
    go_offline(ann)
    await asyncio.sleep(20)
    bob = await party.bot("Bob")
    await bob.join(code)
    assert [(player["host"], player["connected"]) for player in bob.room["players"]] == [(True, False), (False, True)]
    ann.network.heal()
    await devtools.send("Debugger.resume")
    await bob.ask(op="ready")
    await ann.page.click("#start:not(:disabled)")
    await ann.screen("cards")
    assert await ann.page.evaluate("Math.max(...ticks.slice(1).map((at, index) => at - ticks[index]))") > 19_000


async def test_a_lost_seat_is_explained(party):
    await party.start(Rules(away=1_500))
    ann, bob = await party.host_and_guest()
    go_offline(bob)
    await ann.until(lambda room: len(room["players"]) == 1)
    await go_online(bob)
    assert "seat expired" in await bob.page.inner_text(".notice")

    await bob.join("Bob")
    await ann.until(lambda room: len(room["players"]) == 2)
    go_offline(bob)
    await ann.ask(op="kick", player=ann.room["players"][1]["id"])
    await go_online(bob)
    assert "host removed you" in await bob.page.inner_text(".notice")

    await ann.ask(op="leave")
    await bob.page.fill("#code", ann.code)
    await bob.page.click("#join")
    await bob.page.wait_for_selector(".toast:has-text('room has closed')")


async def test_the_role_of_an_away_host_passes_on_and_the_game_can_start(party):
    await party.start(Rules(host_away=200))
    ann, bob = await party.host_and_guest()
    await ann.close()
    await bob.page.wait_for_selector(".toast:has-text('now the host')")
    await bob.page.click("#start")
    await bob.page.wait_for_selector(".hands li:has-text('Ann') .tag.away")


async def test_another_rooms_link_asks_before_giving_up_the_seat(party):
    await party.start()
    ann, bob = await party.host_and_guest()
    cy = await party.bot("Cy")
    await cy.create()
    await ann.ask(op="start", phase=0)
    await bob.page.goto(f"{bob.origin}/{cy.code}")
    assert "may still have to pay" in await bob.page.inner_text("dialog")
    await bob.page.click("dialog button:has-text('Stay')")
    await bob.page.reload()
    await bob.screen("cards")
    assert await bob.page.locator("dialog").count() == 0

    await bob.page.goto(f"{bob.origin}/{cy.code}")
    await bob.page.click("#sure")
    await ann.until(lambda room: room["players"][1]["left"])
    await bob.join("Bob")
    assert await bob.page.inner_text(".bigcode") == cy.code


async def test_codes_and_links_lead_to_the_room_in_any_form(party):
    await party.start()
    ann = await party.bot("Ann")
    await ann.create()
    code = ann.code
    bob = await party.phone()
    page = bob.page
    await page.set_viewport_size({"width": 320, "height": 568})
    await page.fill("#name", "Bob")
    await page.wait_for_selector("#connection[data-state=open]")
    for typed, hint in (("", "Enter the room’s code"), ("ZZ", "four letters or digits"), ("AB12", "no room with")):
        await page.fill("#code", typed)
        await page.click("#join")
        assert hint in await page.inner_text("#code-hint")
        assert await page.eval_on_selector("#code-hint", "hint => hint.getBoundingClientRect().bottom <= innerHeight")
    assert list(party.server.rooms) == [code]

    for typed in (" ".join(code), "-".join(code.lower()), f"Join us: {bob.origin}/{code}?shard=1. See you!"):
        await page.fill("#code", typed)
        await bob.join("Bob")
        await page.click("#leave")
        await page.click("#sure")
        await bob.screen("home")

    for path in (f"{code}/", f"{code}.", f"{code}%20", f"{code})!", f"{code[:2]}-{code[2:]}"):
        assert (await page.goto(f"{bob.origin}/{path}")).status == 200
        assert await page.input_value("#code") == code
    for path in ("X7L", "X7LO", "%E0%A4%A"):
        assert (await page.goto(f"{bob.origin}/{path}")).status == 404
        assert "no valid room code" in await page.inner_text(".notice")
    assert bob.problems == []


@pytest.mark.timed
async def test_a_silent_connection_is_shown_within_five_seconds(party):
    await party.start()
    ann, bob = await party.host_and_guest()
    await ann.ask(op="settings", games=["racing"])
    await ann.ask(op="start", phase=0)
    await bob.page.wait_for_selector("h1:has-text('Tap as fast')")
    bob.network.forget_connections()
    began = time.monotonic()
    await bob.page.wait_for_selector("#trouble:has-text('No connection')")
    assert time.monotonic() - began < 5
    assert await bob.page.inner_text("h1") == "No connection"
    await bob.page.wait_for_selector("h1:has-text('Tap as fast')")


async def test_a_join_whose_reply_was_lost_can_be_repeated(party):
    await party.start()
    ann = await party.bot("Ann")
    await ann.create()
    cy = await party.phone(ann.code)
    # Lose the reply to the first join, and then the connection.
    lost = []

    def connect(socket):
        server = socket.connect_to_server()

        async def pass_on(message):
            if '"token"' in message and not lost:
                lost.append(message)
                await socket.close()
            else:
                socket.send(message)

        server.on_message(pass_on)

    await cy.page.route_web_socket("**/ws", connect)
    await cy.page.reload()
    await cy.page.fill("#name", "Cy")
    await cy.page.wait_for_selector("#connection[data-state=open]")
    await cy.page.click("#join")
    await cy.page.wait_for_selector(".toast:has-text('No connection')")
    await cy.join("Cy")
    assert await cy.page.locator(".players .name").all_text_contents() == ["Ann", "Cy"]


@pytest.mark.parametrize("phone_knows", [True, False])
async def test_leaving_is_confirmed_again_if_the_game_has_started(phone_knows, party):
    await party.start()
    ann, di = await party.host_and_guest()
    await di.page.click("#leave")
    await di.page.wait_for_selector("dialog:has-text('give up your seat')")
    if not phone_knows:
        di.network.stall()
        await di.page.click("#sure")
    await ann.ask(op="start", phase=0)
    di.network.resume()
    await di.page.wait_for_selector("dialog:has-text('may still have to pay')")
    await ann.ask(op="emote", emote="hi")
    assert not party.server.rooms[ann.code].players[1].left
    await di.page.click("#sure")
    await di.screen("home")
    await ann.until(lambda room: room["players"][1]["left"])


async def test_a_finished_room_stays_closed_after_redis_and_the_server_restart(party, sqlite_engine):
    await party.start(SHORT)
    ann, bob = await party.host_and_guest()
    await ann.ask(op="start", phase=0)
    await bob.page.wait_for_selector(".lead:has-text('Result saved')")
    bill = await bob.page.inner_text(".bill")
    await party.reboot_without_redis()
    await asyncio.to_thread(party.redis.start)
    await until(lambda: ann.byes, timeout=30)
    await bob.page.wait_for_function("() => !localStorage.getItem('zzol.seat')")
    await bob.page.wait_for_selector("#connection[data-state=open]")
    assert await bob.page.inner_text(".bill") == bill
    await bob.page.reload()
    assert await bob.page.inner_text(".bill") == bill

    cy = await party.phone(ann.code)
    await cy.page.fill("#name", "Cy")
    await cy.page.wait_for_selector("#connection[data-state=open]")
    await cy.page.click("#join")
    await cy.page.wait_for_selector(".toast:has-text('room has closed')")
    assert column(sqlite_engine, "SELECT COUNT(*) FROM game_payer") == [1]


@pytest.mark.parametrize("is_resent", [True, False])
async def test_the_players_of_a_lost_game_are_told_and_can_start_again(is_resent, party, sqlite_engine):
    await party.start()
    ann = await party.phone()
    bob = await party.phone(await ann.create("Ann"))
    await bob.join("Bob")
    await bob.page.click("#ready")
    await ann.page.click("#start:not(:disabled)")
    await bob.screen("cards")
    if not is_resent:
        execute(sqlite_engine, "DELETE FROM zzol_outbox_event")
    await party.reboot_without_redis()
    await bob.page.reload()
    await asyncio.to_thread(party.redis.start)
    for phone in (ann, bob):
        assert "a server failure has closed that room" in await phone.page.inner_text(".notice")
    await bob.page.fill("#code", await ann.create("Ann"))
    await bob.join("Bob")
    assert ann.problems == bob.problems == []


async def test_a_host_who_gives_up_during_an_outage_is_asked_and_can_return(party):
    await party.start()
    ann = await party.phone()
    code = await ann.create("Ann")
    await ann.page.route_web_socket("**/ws", lambda socket: socket.close())
    await ann.page.reload()
    await ann.page.click(".arriving button")
    await ann.page.click("dialog button:has-text('Stay')")
    await ann.page.click(".arriving button")
    assert f"join room {code} again" in await ann.page.inner_text("dialog")
    await ann.page.click("#sure")
    await ann.screen("home")

    again = Player(await ann.page.context.new_page())
    await again.page.goto(f"{ann.origin}/{code}")
    await again.join("Ann")
    assert await again.page.locator(".players .tag").all_text_contents() in (["you", "host"], ["you", "host", "away"])


@pytest.mark.timed
async def test_a_silent_host_is_shown_as_away_within_ten_seconds(party, monkeypatch):
    monkeypatch.setattr(presence, "GRACE", GRACE)
    await party.start()
    ann = await party.phone()
    bob = await party.phone(await ann.create("Ann"))
    await bob.join("Bob")
    await bob.page.click("#ready")
    await bob.page.wait_for_selector(".seats .lead:has-text('Waiting for the host to start')")
    ann.network.stall()
    await bob.page.wait_for_selector(".seats .lead:has-text('The host, Ann, is away')", timeout=10_000)


async def test_a_player_who_left_can_see_who_pays(party):
    await party.start(Rules(score_board=0, roulette=600_000, games=SHORT.games))
    ann, bob = await party.host_and_guest()
    await ann.ask(op="settings", rounds=1)
    await ann.ask(op="start", phase=0)
    await bob.screen("roulette")
    await bob.page.click("#leave")
    await bob.page.click("#sure")
    assert "to see who pays" in await bob.page.inner_text(".notice")
    await bob.page.goto(f"{bob.origin}/{ann.code}")
    assert "to see who pays" in await bob.page.inner_text(".notice")

    await ann.ask(op="next", phase=ann.room["phase"])
    await bob.page.goto(f"{bob.origin}/{ann.code}")
    await bob.page.wait_for_selector(".bill")
    await bob.page.click("#next")
    await bob.page.fill("#code", ann.code)
    await bob.page.wait_for_selector("#connection[data-state=open]")
    await bob.page.click("#join")
    await bob.page.wait_for_selector(".bill")


async def test_a_page_that_reloads_at_a_new_server_gets_the_game_that_another_server_remembers(party, monkeypatch):
    monkeypatch.setattr(server, "_LOST_AFTER", LOST_AFTER)
    await party.start()
    ann, bob = await party.host_and_guest()
    await ann.ask(op="start", phase=0)
    await bob.screen("cards")
    await asyncio.to_thread(party.redis.kill)
    bob.network.retarget("127.0.0.1", await party.add_server())
    bob.network.cut()
    await bob.page.reload()
    await bob.page.wait_for_selector("#trouble:has-text('is paused')")
    await asyncio.to_thread(party.redis.start)
    await bob.page.click(".playing >> nth=4")
    await ann.until(lambda room: any(room["game"]["owners"]))


async def test_a_saved_bill_outlasts_an_old_redis(party, sqlite_engine):
    await party.start(SHORT)
    ann, bob = await party.host_and_guest()
    party.save_redis()
    await ann.ask(op="start", phase=0)
    await bob.page.wait_for_selector(".lead:has-text('Result saved')")
    bill = await bob.page.inner_text(".bill")
    await party.go_back_to_the_snapshot(lambda: execute(sqlite_engine, "DELETE FROM zzol_outbox_event"))
    await bob.page.wait_for_function("() => !localStorage.getItem('zzol.seat')")
    assert await bob.page.inner_text(".bill") == bill
    await bob.page.reload()
    assert await bob.page.inner_text(".bill") == bill
    await bob.page.click("#next")
    await bob.screen("home")
    assert bob.problems == []


async def test_players_are_told_when_an_old_redis_undoes_their_picks(party):
    await party.start()
    ann, bob = await party.host_and_guest()
    await ann.ask(op="start", phase=0)
    await ann.until(lambda room: room["game"] and room["game"]["picking"])
    party.save_redis()
    await bob.page.click(".playing >> nth=4")
    await bob.page.wait_for_selector(".playing.mine")
    await party.go_back_to_the_snapshot()
    await bob.page.wait_for_selector(".toast:has-text('undone the latest moves')")
    await bob.page.click(".playing >> nth=4")
    await bob.page.wait_for_selector(".playing.mine")


async def test_a_guest_whom_an_old_redis_has_forgotten_is_told_and_can_rejoin(party):
    await party.start()
    ann = await party.phone()
    code = await ann.create("Ann")
    party.save_redis()
    bob = await party.phone(code)
    await bob.join("Bob")
    await bob.page.click("#ready")
    await ann.page.click("#start:not(:disabled)")
    await bob.screen("cards")
    await party.go_back_to_the_snapshot()
    await ann.page.wait_for_selector(".toast:has-text('A server failure has removed Bob')")
    assert "You can join it again" in await bob.page.inner_text(".notice")
    await bob.join("Bob")
    assert await bob.page.inner_text(".bigcode") == code


@pytest.mark.timed
async def test_a_phone_with_a_round_trip_of_three_seconds_stays_connected(party):
    await party.start()
    ann, bob = await party.host_and_guest()
    await bob.page.wait_for_selector("#connection[data-state=open]")
    connections = bob.network.connections
    await bob.page.evaluate(
        """() => {
            window.states = [];
            const badge = document.getElementById('connection');
            new MutationObserver(() => states.push(badge.dataset.state)).observe(badge, { attributes: true });
        }"""
    )
    bob.network.delay(1.5)
    for label in ("I’m ready", "not ready", "I’m ready"):
        await bob.page.click("#ready")
        await bob.page.wait_for_selector(f"#ready:has-text('{label}')")
    assert set(await bob.page.evaluate("states")) == {"open"}
    assert bob.network.connections == connections
    assert ann.room["players"][1]["connected"]


@pytest.mark.release
async def test_a_background_tab_with_throttled_timers_stays_connected(party):
    """Chrome runs a hidden tab's intervals only once a minute."""
    await party.start()
    ann = await party.phone()
    await ann.create("Ann")
    await ann.page.add_init_script(
        """const repeat = setInterval;
        window.setInterval = (callback) => repeat(callback, 10_000);
        window.probes = 0;
        const { send } = WebSocket.prototype;
        WebSocket.prototype.send = function (text) { probes += text.includes('"time"'); send.call(this, text); };"""
    )
    await ann.page.reload()
    await ann.page.wait_for_selector("#connection[data-state=open]")
    connections = ann.network.connections
    await ann.page.wait_for_function("() => probes >= 2")
    assert ann.network.connections == connections
