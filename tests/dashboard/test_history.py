"""The History page."""

import html
import re
import uuid

import pytest

from tests.support import outbox
from tests.support.consumers import order, record
from tests.support.dead_letter_rows import add_dead_letters
from tests.support.outbox import add_consumer_dead_letter, execute
from tests.support.waiting import wait_until
from zzol_relay import DeadLetterFilter, RejectedError
from zzol_relay.base.reporting.history_counts import OUTBOX, Counts
from zzol_relay.base.reporting.outages import Incident
from zzol_relay.dead_letters.sql.pending_replays import PendingReplayStore
from zzol_relay.operations.sql.history import HistoryStore

pytestmark = pytest.mark.usefixtures("relay_tables")

FAILURE = """
    INSERT INTO zzol_relay_failure (event_id, consumer, stream_key, channel, event_type, status, attempts,
        attempt_times, last_error, location, traceback, first_at, last_at, next_at)
    VALUES (:event_id, 'billing', 'k', 's:A', 't', 'ENDED', 1, '', '', 'shop/pay.py:7 in <lambda>', '',
        NOW(), NOW(), NOW())
"""


def store_hour(database, hours_ago, sources):
    store = HistoryStore(database)
    assert store.replace(int(store.now() // 3600) - hours_ago, None, sources)


def chart_totals(page):
    return re.findall(r"<figcaption><span>[^<]+</span><span><strong>([\d,]+)<", page)


def test_each_period_shows_its_own_totals(database, admin):
    assert "Nothing recorded in this period" in admin.get("/history").text
    for hours_ago in (1, 100, 2000):
        store_hour(database, hours_ago, {OUTBOX: Counts(1000), "billing": Counts(5, 3, 1)})
    for period, hours in {"day": 1, "week": 2, "90d": 3}.items():
        page = admin.get(f"/history?period={period}").text
        assert chart_totals(page) == [f"{hours},000", "0", "0", str(5 * hours), str(3 * hours), str(hours)]
        assert ": nothing recorded</title>" in page
        assert "A killed process can lose its last counts" in page
    assert admin.get("/history?period=year").status == 400


def test_a_cause_links_to_the_open_dead_letters_of_its_type(engine, database, admin):
    store_hour(database, 1, {"billing": Counts(0, 2, 1, {"KeyError: shop/pay.py in <lambda>": (2, 1)})})
    add_consumer_dead_letter(engine, 1, last_error="KeyError: wanted")
    execute(engine, FAILURE, event_id=uuid.UUID(int=1).bytes)
    add_consumer_dead_letter(engine, 2, last_error="ValueError: unrelated")
    add_consumer_dead_letter(engine, 3, last_error="KeyError: unrelated", consumer="mail")
    page = admin.get("/history").text
    assert "shop/pay.py in &lt;lambda&gt;" in page
    (link,) = re.findall(r'href="([^"]+)">1 still open', page)
    letters = admin.get(html.unescape(link)).text
    assert "wanted" in letters
    assert "unrelated" not in letters


def test_the_worst_consumers_are_charted_and_the_others_link_to_their_charts(database, admin):
    store_hour(database, 1, {f"c{number}": Counts(9, number, number) for number in range(1, 8)})
    page = admin.get("/history").text
    assert chart_totals(page)[5::3] == ["7", "6", "5", "4", "3"]
    assert "/history?period=day&amp;consumer=c1" in page
    assert chart_totals(admin.get("/history?period=day&consumer=c1").text)[3:] == ["9", "1", "1"]
    unknown = admin.get("/history?consumer=%3Cb%3Ex").text
    assert "Nothing recorded for this consumer" in unknown
    assert "<b>x" not in unknown


def endings(page):
    return re.findall(r">([\d,]+ (?:still open|being replayed|replayed|rejected|discarded|unknown))<", page)


@pytest.mark.extended
def test_a_cause_shows_how_its_dead_letters_ended(start_consumer, engine, admin):
    broken = [True]

    def handle(session, event):
        if broken:
            raise LookupError("the provider answered HTTP 503")
        if event.key == "A":
            raise RejectedError("the account is closed")

    relay = start_consumer(handle, max_attempts=1)
    record(relay, engine, [order(key, 1) for key in "ABCDEF"])

    def page():
        relay._process.history.run_once(force=True)
        return admin.get("/history").text

    wait_until(lambda: endings(page()) == ["6 still open"])
    broken.clear()
    numbers = [letter.id for letter in sorted(relay.consumer_dead_letters.list(), key=lambda letter: letter.channel)]
    relay.consumer_dead_letters.replay(numbers[:3])
    relay.consumer_dead_letters.discard(numbers[3:5])
    wait_until(lambda: "being replayed" not in page())
    expected = ["2 discarded", "1 rejected", "2 replayed", "1 still open"]
    assert endings(page()) == expected
    assert "the provider answered HTTP 503" in page()
    for cleaned_up in ("zzol_inbox_dead_letter WHERE status != 'DEAD_LETTER'", "zzol_relay_failure"):
        execute(engine, f"DELETE FROM {cleaned_up}")
        assert endings(page()) == expected
    execute(engine, "DELETE FROM zzol_relay_job_item WHERE outcome = 'succeeded'")
    assert endings(page()) == ["2 discarded", "1 rejected", "1 still open", "2 unknown"]


@pytest.mark.extended
def test_the_endings_of_a_large_job_outlast_the_cleanup(producer, engine, database, admin):
    add_dead_letters(engine, ["KeyError: 1"] * 1200)
    store_hour(database, 72, {"billing": Counts(0, 1200, 1200, {"KeyError: shop/pay.py in pay": (1200, 1200)})})
    producer.consumer_dead_letters.discard(DeadLetterFilter())
    execute(engine, "UPDATE zzol_relay_job SET active_at = active_at - INTERVAL 2 DAY")
    execute(engine, "UPDATE zzol_inbox_dead_letter SET updated_at = updated_at - INTERVAL 2 DAY")
    producer.cleanup()
    assert endings(admin.get("/history?period=week").text) == ["1,200 discarded"]


@pytest.mark.extended
def test_each_letter_of_the_period_has_one_ending(producer, engine, database, admin):
    """Letter 1 is older than the period, 2 is discarded during its replay, and 3 has had a replay declined."""
    store_hour(database, 0, {"billing": Counts(0, 3, 3, {"KeyError: shop/pay.py in <lambda>": (3, 3)})})
    for number, error in enumerate(["KeyError: 1", "KeyError: 2", "declined: later events were applied"], 1):
        add_consumer_dead_letter(engine, number, last_error=error)
        execute(engine, FAILURE, event_id=uuid.UUID(int=number).bytes)
    producer.consumer_dead_letters.replay([1, 2])
    execute(engine, "UPDATE zzol_relay_job_item SET outcome = 'succeeded', waits_for = NULL WHERE letter_id = 1")
    pending = PendingReplayStore(database, producer.settings)
    list(pending.move(pending.new_job("discard", "bob"), [2]))
    execute(engine, "DELETE FROM zzol_inbox_dead_letter WHERE id < 3")
    assert endings(admin.get("/history").text) == ["1 discarded", "1 replayed", "1 still open"]
    execute(engine, "DELETE FROM zzol_relay_duty")
    store_hour(database, 0, {"billing": Counts(0, 2, 2, {"KeyError: shop/pay.py in <lambda>": (2, 2)})})
    assert endings(admin.get("/history").text) == ["1 discarded", "1 still open"]


def test_the_outbox_shows_how_its_dead_letters_ended(producer, engine, database, admin):
    events = outbox.record(producer, engine, count=4)
    outbox.make_dead(engine)
    store_hour(database, 0, {OUTBOX: Counts(0, 4, 4)})
    producer.dead_letters.discard([event.event_id for event in events[:2]])
    producer.dead_letters.replay([events[2].event_id])
    assert endings(admin.get("/history").text) == ["1 being replayed", "2 discarded", "1 still open"]
    wait_until(lambda: producer.run_once() and producer.events.find(events[2].event_id).status == "PUBLISHED")
    assert endings(admin.get("/history").text) == ["2 discarded", "1 replayed", "1 still open"]


def test_an_outage_that_spans_two_hours_is_one_incident(database, admin):
    store = HistoryStore(database)
    hour = int(store.now() // 3600)
    start = hour * 3600
    store.replace(hour - 1, None, {}, [Incident(start - 20, start - 1)])
    store.replace(hour, None, {}, [Incident(start - 20, start + 12), Incident(start + 13, start + 13, True)])
    page = admin.get("/history").text
    assert (re.findall(r'"Unavailable for">([^<]+)', page), page.count("Redis lost data")) == (["32 s"], 1)
