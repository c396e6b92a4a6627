"""In a real browser: a wait names its cause and its end, and an outage is one incident."""

# ruff: noqa: F811

import pytest
from playwright.sync_api import expect

from tests.dashboard.browser_pages import _database_kind, browser, open_at, open_page, sees  # noqa: F401 - fixtures
from tests.support.cli import run_cli
from tests.support.consumers import FAST, ORDERS, order, record
from tests.support.outbox import column
from tests.support.waiting import wait_until
from zzol_relay import Event, GiveUp
from zzol_relay.app.internals import process_of
from zzol_relay.base.reporting import outages
from zzol_relay.operations.redis import rate_queues
from zzol_relay.operations.statistics.history import Period, read_history

pytestmark = [pytest.mark.browsers, pytest.mark.usefixtures("relay_tables")]


@pytest.fixture
def start_task(engine, make_relay):
    """Starts a task that makes one call an hour, which raises ``error``."""

    def start_task(error):
        def call(event):
            raise error

        relay = make_relay(engine, [ORDERS], start=False, **FAST)
        relay.task("receipts", stream="orders", types=["order.paid"], rate="1/h")(call)
        return relay.start()

    return start_task


def test_a_rate_explains_the_backlog_and_a_due_retry(
    engine, start_task, open_at, monkeypatch, database_url, redis_server
):
    monkeypatch.setattr(rate_queues, "_SCAN_SECONDS", 60.0)
    relay = start_task(OSError("busy"))
    paid = [order(f"p{number}", number) for number in range(120)]
    record(relay, engine, [*paid, *(Event(each.channel, "order.viewed") for each in paid)])
    wait_until(lambda: column(engine, "SELECT 1 FROM zzol_relay_failure WHERE next_at < UTC_TIMESTAMP(6)"))
    wait_until(lambda: not column(engine, "SELECT 1 FROM zzol_outbox_event WHERE status != 'PUBLISHED'"))
    wait_until(lambda: (relay.beat(), process_of(relay).instances.all()[0].heartbeat.rate_limited)[1])
    backlog = "120 calls waiting at 1/h, about 5 d left"
    on_call = open_at(relay, "/")
    sees(on_call, "at its rate", backlog)
    on_call.page.goto(f"{on_call.url}/retries")
    sees(on_call, "waiting for the rate", backlog)
    assert backlog in run_cli("retries", "list", ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url).err


def test_a_backlog_that_is_too_long_to_count_is_estimated(engine, start_task, monkeypatch):
    monkeypatch.setattr(rate_queues, "_SCAN_SECONDS", 0.0)
    relay = start_task(OSError("busy"))
    relay.pauses.pause("consumer", "receipts", reason="to count")
    record(relay, engine, [Event("orders:A", type_) for _ in range(400) for type_ in ("order.paid", "order.viewed")])
    relay.beat()
    parts = process_of(relay).operator.parts
    wait_until(lambda: 380 <= parts.rate_queues().get("receipts", ("", 0))[1] <= 420)


def test_a_replay_says_that_it_waits_for_the_rate(engine, start_task, open_at):
    relay = start_task(GiveUp("refused"))
    record(relay, engine, [order("A", 1)])
    wait_until(relay.consumer_dead_letters.count)
    on_call = open_at(relay, "/consumer-dead-letters")
    on_call.page.get_by_role("button", name="Replay all").click()
    sees(on_call, "has a rate of 1/h")
    on_call.page.locator("#confirm").click()
    sees(on_call, "Consumer receipts has 1 call waiting at 1/h, about 1 h left.")
    expect(on_call.page.get_by_role("main")).not_to_contain_text("stopped worker")


def test_an_outage_is_one_incident_although_the_application_restarts(
    engine, database, make_relay, own_redis, open_at, monkeypatch
):
    monkeypatch.setattr(outages, "_SETTLE_SECONDS", 0.0)

    def start_and_notice():
        relay = make_relay(engine, [ORDERS], redis_url=own_redis.url, **FAST)
        record(relay, engine, [order("A", 1)])
        wait_until(lambda: relay.circuit == "open")
        return relay

    own_redis.kill()
    start_and_notice().stop()
    relay = start_and_notice()
    own_redis.start()

    def is_over():
        process_of(relay).history.run_once(force=True)
        incidents = read_history(database, Period(2, 1)).incidents
        return incidents and not incidents[-1].is_open

    wait_until(is_over)
    on_call = open_at(relay, "/history")
    sees(on_call, "It couldn't be reached.")
    expect(on_call.page.get_by_role("region", name="Incidents").locator("tbody tr")).to_have_count(1)


def test_a_lift_says_which_blocks_remain(engine, make_relay, open_at):
    relay = make_relay(engine, [ORDERS])
    for channel in (None, "orders:A"):
        process_of(relay).tools.blocks.add("ann", channel, None)
    on_call = open_at(relay, "/blocks/lift?target=ann&channel=")
    sees(on_call, "stays blocked in 1 channel")
    on_call.page.goto(f"{on_call.url}/blocks/lift?target=ann&channel=orders:A")
    sees(on_call, "still can't connect")
    on_call.page.get_by_role("button", name="Lift the block").click()
    sees(on_call, "is lifted. The user is also blocked everywhere")
    on_call.page.goto(f"{on_call.url}/blocks/add?target=ann&duration=1+day")
    sees(on_call, "This user is already blocked")
    expect(on_call.page.get_by_role("main")).not_to_contain_text("disconnected")
    on_call.page.goto(f"{on_call.url}/blocks/add?target=ann&duration=1+day&channel=orders:")
    sees(on_call, "write the channel as stream:key")
