"""Find shows where each event stands at its consumers, and what outlives or precedes an event's outbox row."""

import re
from datetime import timedelta

import pytest

from tests.support.cli import run_cli
from tests.support.consumers import order, record
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import add_consumer_dead_letter, execute, make_dead
from tests.support.outbox import record as record_in_room
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.usefixtures("relay_tables"), pytest.mark.extended]


@pytest.fixture
def find(database_url, redis_server):
    return lambda text: run_cli("find", text, ZZOL_DATABASE_URL=database_url, ZZOL_REDIS_URL=redis_server.url)


def statuses_on(page):
    return re.findall(r'class="corner">\s*<span class="pill \w*">(\w+)', page)


def test_a_channel_shows_each_events_state_at_its_consumers(make_shop, engine, admin, find):
    def fail_second(session, event):
        if event.data == 2:
            raise KeyError("no account")

    relay = make_shop()
    relay.consumer("invoices", stream="orders", retry_delay="20m", retry_delay_max="20m")(fail_second)
    relay.consumer("payouts", stream="orders", max_attempts=1, on_dead_letter="block")(fail_second)
    relay.start()
    *_, third = record(relay, engine, [order("A", number) for number in (1, 2, 3)])
    wait_until(lambda: statuses_on(admin.get("/find?q=A").text) == ["WAITING", "DEAD_LETTER", "PUBLISHED"])
    wait_until(lambda: admin.get("/find?q=A").text.count("waiting behind #2") == 2)
    page = re.sub("<[^>]+>", "", admin.get("/find?q=orders:A").text)
    for state in ("invoices: applied", "invoices: retrying", "payouts: dead letter"):
        assert state in page
    page = admin.get(f"/events/{third.event_id}").text
    assert re.findall(r'class="pill \w*"[^>]*>([A-Z_]+)<', page) == ["WAITING", "DEAD_LETTER"]
    assert "it is waiting for event #2" in page
    assert "invoices: WAITING behind #2" in find("orders:A").out


def test_open_dead_letters_are_found_after_their_events_are_gone(engine, admin, find):
    for number, status in enumerate(("DEAD_LETTER", "PENDING", "DONE", "DISCARDED"), 1):
        add_consumer_dead_letter(engine, number, channel="orders:U1", status=status)
    add_consumer_dead_letter(engine, 5, event_type="other", stream_key="not-a-shard")
    for text in ("orders:U1", "U1", "paid"):
        page = admin.get(f"/find?q={text}").text
        assert (re.findall(r'consumer-dead-letters/(\d+)"', page), "Nothing found" in page) == (["2", "1"], False)
    assert "Nothing found" in admin.get("/find?q=%EB%B0%A9").text
    assert (find("U1").code, find("U1").out.count("orders:U1")) == (0, 2)


def test_scheduled_events_are_found(producer, engine, admin, find, monkeypatch):
    with producer.begin(engine) as connection:
        for hours in (1, 2):
            producer.record(connection, "room:other", "t", at=timedelta(hours=hours))
        timer = producer.record(connection, "room:ABCD", "tournament.ended", at=timedelta(days=1)).event_id
    for text in ("room:ABCD", "ABCD"):
        page = admin.get(f"/find?q={text}").text
        assert (f"/scheduled/events/{timer}" in page, "Nothing found" in page) == (True, False)
    assert admin.get(admin.get(f"/find?q={timer}").place).place == f"/scheduled/events/{timer}"
    assert "SCHEDULED" in find(str(timer)).out
    monkeypatch.setattr("zzol_relay.dashboard.events._MAX_SEARCHED_TIMERS", 1)
    assert "Only the events that are due first were searched" in admin.get("/find?q=ABCD").text


@ON_ONE_DATABASE
def test_a_key_of_the_wrong_type_is_explained(producer, engine, admin):
    (event,) = record_in_room(producer, engine)
    make_dead(engine, error="WRONGTYPE Operation against a key holding the wrong kind of value script: 65672ec9")
    page = admin.get(f"/events/{event.event_id}").text
    assert (f":seen:{event.event_id}" in page, "delete the wrong one" in page) == (True, True)
    execute(engine, "UPDATE zzol_outbox_event SET last_error = 'ERR no'")
    assert ":seen:" not in admin.get(f"/events/{event.event_id}").text
