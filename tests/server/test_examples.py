"""The tutorial for other languages: the development server, its page, and docs/examples/any-language."""

import json
import re
import signal
import subprocess

import psutil
import pytest
import requests
from playwright.async_api import async_playwright, expect
from sqlalchemy import create_engine, make_url, text

from tests.support.browser import launch_options
from tests.support.databases import ON_ONE_DATABASE
from tests.support.node import installed
from tests.support.outbox import execute
from tests.support.processes import ROOT, Child
from tests.support.server import API_KEY, Server, line_with, program
from tests.support.waiting import wait_until
from zzol_relay.embedded.mysql import find_database

pytestmark = [pytest.mark.integration, pytest.mark.release, pytest.mark.timeout(300)]

EXAMPLES = ROOT / "docs/examples/any-language"
BACKENDS = {
    "java": "-cp /usr/share/java/mariadb-java-client.jar Booking.java",
    "php": "-S 127.0.0.1:0 booking.php",
    "node": "booking.js",
}
TIMEOUT_MS = 60_000


@pytest.fixture(scope="module")
def dev():
    find_database()
    with Server("--dev", "--stream", "chat", "--api-key", API_KEY, "--token-key", "secret") as server:
        server.wait_for_line("Open ")
        yield server
        private_servers = psutil.Process(server.pid).children()
        with requests.get(f"{server.url}/dashboard/live", stream=True, timeout=60):
            server.kill(signal.SIGINT)
            assert server.wait(60) == 0
        assert not [line for line in server.lines if "Traceback" in line], server.lines
        assert not psutil.wait_procs(private_servers, 30)[1]


@pytest.fixture
def exported(dev) -> dict[str, str]:
    """The variables that the server has printed for the examples."""
    return dict(pair.split("=") for line in dev.lines if line.startswith("export") for pair in line.split()[1:])


@pytest.fixture
def database(dev):
    """The database of the server, without bookings."""
    engine = create_engine(dev.get("/dev/state").json()["facts"]["Database"])
    execute(engine, "DROP TABLE IF EXISTS booking")
    yield engine
    engine.dispose()


@pytest.fixture
async def page():
    async with async_playwright() as playwright, await playwright.chromium.launch(**launch_options()) as browser:
        yield await browser.new_page()


async def open_bookings(page, backend: Child, server: Server) -> str:
    """Open the page of a backend, and return its address."""
    (address,) = re.findall(r"http://[\d.:]+", line_with(backend, "http://127"))

    async def with_our_port(route):
        await route.fulfill(
            content_type="text/javascript",
            body=installed("node_modules/centrifuge/dist/centrifuge.js").read_text()
            + f";Centrifuge = class extends Centrifuge {{ constructor(_, o) {{ super('{server.socket_url}', o) }} }}",
        )

    await page.route("https://**/centrifuge.js", with_our_port)
    await page.goto(address)
    await expect(page.get_by_role("status")).to_contain_text("Connected.", timeout=TIMEOUT_MS)
    return address


async def test_the_page_shows_what_its_commands_send(dev, page):
    await page.goto(dev.url)
    await expect(page.get_by_role("status")).to_have_text("Connected", timeout=TIMEOUT_MS)
    sql, _, _ = await page.locator("pre").all_inner_texts()
    subprocess.run(sql, shell=True, check=True)
    newest = page.locator("li").first
    await expect(newest).to_contain_text(re.compile(r"room:lobby.*booked.*recorded.*ann"), timeout=TIMEOUT_MS)
    await page.get_by_label("Channel").fill("chat:any")
    await page.get_by_label("Data (JSON)").fill('"<b>hi</b>"')
    await page.keyboard.press("Enter")
    await expect(newest).to_contain_text("<b>hi</b>", timeout=TIMEOUT_MS)
    await page.reload()
    await expect(newest).to_contain_text("chat:any", timeout=TIMEOUT_MS)
    for path in ("/dev/state", "/dashboard/"):
        assert (dev.get(path).status_code, dev.get(path, Host="evil.example").status_code) == (200, 421)


def test_local_pages_may_connect_without_a_websocket(dev):
    for origin, status in (("http://localhost:5173", 204), ("https://evil.example", 403)):
        answer = requests.options(f"{dev.url}/connection/http_stream", headers={"Origin": origin}, timeout=60)
        assert answer.status_code == status
        assert (answer.headers.get("Access-Control-Allow-Origin") == origin) == (status == 204)


@pytest.mark.parametrize(("room", "language"), list(enumerate(BACKENDS, start=101)))
async def test_a_booking_appears_in_the_browser(dev, exported, database, page, room, language):
    with program(language, *BACKENDS[language].split(), directory=EXAMPLES, PORT="0", **exported) as backend:
        address = await open_bookings(page, backend, dev)
        for number, guest, answer in (
            (room, '민수 "🎲"', "Booked"),
            (room, "eve", "taken"),
            (room + 9, "bob", "Booked"),
        ):
            await page.get_by_label("Room").fill(str(number))
            await page.get_by_label("Guest").fill(guest)
            await page.keyboard.press("Enter")
            await expect(page.get_by_role("status")).to_contain_text(answer, timeout=TIMEOUT_MS)
        shown = [f"bob has booked room {room + 9}", f'민수 "🎲" has booked room {room}']
        await expect(page.locator("li")).to_have_text(shown, timeout=TIMEOUT_MS)

        async def book_between_state_and_subscription(route):
            state = await route.fetch()
            await page.request.put(f"{address}/rooms/200", data="late")
            await route.fulfill(response=state)

        await page.route("**/state", book_between_state_and_subscription, times=1)
        await page.reload()
        await expect(page.get_by_role("status")).to_contain_text("Connected.", timeout=TIMEOUT_MS)
        await page.request.put(f"{address}/rooms/201", data="last")
        shown = ["last has booked room 201", "late has booked room 200", *shown]
        await expect(page.locator("li")).to_have_text(shown, timeout=TIMEOUT_MS)
        with program("node", EXAMPLES / "measure.js", 3, address, dev.socket_url) as client:
            assert json.loads(client.wait_for_line("{", 60))["events"] == 3


async def test_the_plain_sql_client(dev, exported, database, page):
    command = '$(command -v mysql || command -v mariadb) -u "$MYSQL_USER" "$MYSQL_DATABASE" < booking.sql'
    with program("php", *BACKENDS["php"].split(), directory=EXAMPLES, **exported) as backend:
        await open_bookings(page, backend, dev)
        with program("sh", "-c", command, directory=EXAMPLES, **exported) as sql:
            assert sql.wait(60) == 0, sql.lines
        await expect(page.locator("li")).to_have_text(["ann has booked room 7"], timeout=TIMEOUT_MS)


@ON_ONE_DATABASE
def test_a_consumer_in_php_handles_each_event_once(serve, engine, database_url, redis_server, redis_client):
    key, url = "zzol:{room:0}", make_url(database_url)
    env = {"MYSQL_TCP_PORT": url.port, "MYSQL_DATABASE": url.database, "MYSQL_USER": url.username}
    env |= {"MYSQL_PWD": url.password, "REDIS_PORT": redis_server.port}

    def consumer():
        return program("php", EXAMPLES / "consumer.php", **{name: str(value) for name, value in env.items()})

    serve("[streams.room]\ngroups = true\nretention = '200ms'")
    with engine.connect() as blocker, consumer():
        wait_until(lambda: redis_client.exists(key) and redis_client.xinfo_groups(key), 60)
        # The consumer is killed with entries that it has read but not finished.
        blocker.execute(text("SELECT * FROM invoice FOR UPDATE"))
        with engine.begin() as connection:
            for room in range(120):
                connection.execute(text(f"CALL zzol_record('room:lobby', 'booked', JSON_OBJECT('room', {room}))"))
        wait_until(lambda: redis_client.xlen(key) == 120 and redis_client.xpending(key, "invoices")["pending"], 60)
    for _, fields in redis_client.xrange(key)[60:]:
        redis_client.xadd(key, fields)
    with consumer():
        # The server deletes the entries when the group has handled them.
        wait_until(lambda: redis_client.xlen(key) == 0, 60)
    # An entry of an earlier release has no format. The one of a later release stops the consumer.
    del fields["zzolformat"]
    redis_client.xadd(key, fields)
    unknown = redis_client.xadd(key, fields | {"id": "later", "zzolformat": "2"})
    with consumer() as stopped:
        wait_until(lambda: redis_client.xinfo_groups(key)[0]["last-delivered-id"] == unknown, 60)
        assert stopped.wait(60) != 0
        assert "format 2" in line_with(stopped, "RuntimeException")
    assert [each["message_id"] for each in redis_client.xpending_range(key, "invoices", "-", "+", 9)] == [unknown]
    with engine.connect() as connection:
        assert connection.scalars(text("SELECT room FROM invoice ORDER BY id")).all() == list(range(120))
