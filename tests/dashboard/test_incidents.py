"""The History page lists the outages of both servers."""

import re

import pytest

from tests.dashboard.forms import words
from tests.support.outbox import execute
from zzol_relay.base.database.audit import AuditStore
from zzol_relay.base.reporting.history_counts import Counts
from zzol_relay.operations.sql.history import HistoryStore

pytestmark = pytest.mark.usefixtures("relay_tables")


def test_stored_outages_of_redis_and_the_database_are_listed_apart(engine, database, admin):
    """A sample of the stored format."""
    store = HistoryStore(database)
    hour = int(store.now() // 3600)
    at = hour * 3600
    store.replace(hour, None, {})
    progress = (
        f'{{"hour":{hour},"sources":{{}},"incidents":[[{at}.0,{at + 12}.0,false]],'
        f'"database_incidents":[[{at + 5}.0,{at + 40}.0,false]]}}'
    )
    execute(engine, "UPDATE zzol_relay_duty SET progress = :new WHERE name LIKE 'history:%'", new=progress.encode())
    page = admin.get("/history").text
    rows = re.findall(r'>(Redis|Database)</td>\s*<td[^>]+"Unavailable for">([^<]+)', page)
    assert (rows, page.count("No loss was detected")) == ([("Database", "35 s"), ("Redis", "12 s")], 1)


def test_late_reports_belong_to_their_loss(engine, database, admin):
    """A sample of the stored format: a loss, its late resending, and an outage after which a process notices it."""
    store = HistoryStore(database)
    hour = int(store.now() // 3600) - 1
    at = hour * 3600
    store.replace(hour, None, {})
    progress = (
        f'{{"hour":{hour},"sources":{{}},"incidents":[[{at}.0,{at + 9}.0,true,"refused",false,["5f0c1e9a"],2],'
        f'[{at + 500}.0,{at + 500}.0,true,"",false,[],3],'
        f'[{at + 900}.0,{at + 914}.0,true,"frozen",true,["5f0c1e9a"],0]]}}'
    )
    execute(engine, "UPDATE zzol_relay_duty SET progress = :new WHERE name LIKE 'history:%'", new=progress.encode())
    AuditStore(database).write(actor="bob", action="republish", affected=7, detail={})
    page = words(admin.get("/history"))
    assert re.search("at least 14 s ?No process saw its end. frozen No loss was detected", page)
    assert "9 s refused Redis lost data The relay resent 5 recorded events. bob republished 7 events." in page
    assert page.count("Redis lost data") == 1


def test_a_cause_that_only_led_to_retries_has_its_message(engine, database, admin):
    store = HistoryStore(database)
    store.replace(int(store.now() // 3600), None, {"billing": Counts(0, 1, 0, {"KeyError: pay.py in pay": (1, 0)})})
    execute(
        engine,
        "INSERT INTO zzol_relay_failure (event_id, consumer, stream_key, channel, event_type, status, attempts,"
        " attempt_times, last_error, location, traceback, first_at, last_at, next_at) VALUES (UNHEX(REPEAT('1', 32)),"
        " 'billing', 'k', 'room:A', 'paid', 'ENDED', 1, '', 'KeyError: iban', 'pay.py:7 in pay', '', UTC_TIMESTAMP(),"
        " UTC_TIMESTAMP(), UTC_TIMESTAMP())",
    )
    page = words(admin.get("/history"))
    assert ("KeyError: iban" in page, "None became a dead letter" in page) == (True, True)


def test_an_outage_across_a_restart_is_one_row_in_plain_words(engine, database, admin):
    """A sample of the stored format, whose reports are in the rows of two hours."""
    store = HistoryStore(database)
    hour = int(store.now() // 3600)
    at = hour * 3600
    reports = {
        hour - 1: f'[{at - 20}.0,{at - 6}.0,false,"OOM command not allowed. script: 5f0c",true,[],0,false]',
        hour: f'[{at + 7}.0,{at + 23}.0,true,"timed out",false,["5f0c1e9a"],64,true]',
    }
    for each, report in reports.items():
        store.replace(each, None, {})
        progress = f'{{"hour":{each},"sources":{{}},"incidents":[{report}]}}'
        update = "UPDATE zzol_relay_duty SET progress = :new WHERE name LIKE 'history:%' AND progress LIKE :old"
        execute(engine, update, new=progress.encode(), old=f"%{each}%")
    page = words(admin.get("/history"))
    assert re.search("43 s It was out of memory.*Redis lost data The relay resent 64 recorded events", page)
    assert "No process saw its end" not in page
