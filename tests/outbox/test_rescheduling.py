"""The manual's way to reschedule a timer."""

import re
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest
from sqlalchemy.orm import Session

from tests.support.databases import ON_MARIADB_11_TOO
from tests.support.outbox import column, record
from tests.support.pages import Page
from tests.support.waiting import MAX_WAIT

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("relay_tables"), ON_MARIADB_11_TOO]


@pytest.mark.parametrize("has_timers", [False, True])
def test_two_rooms_reschedule_at_once_without_a_deadlock(has_timers, engine, producer):
    section = Page("guides/scheduled.md").text.partition("To reschedule a timer")[2]
    begin, first, second = re.findall(r"```python\n(.*?)```", section, re.S)[0].splitlines()
    code = "\n".join([begin, first, "    both.wait()", second])
    both = threading.Barrier(2, timeout=MAX_WAIT)

    def old_timer(room):
        record(producer, engine, room)
        if not has_timers:
            return SimpleNamespace(event_id=uuid.UUID(int=ord(room)))
        with producer.begin(engine) as connection:
            return producer.record(connection, f"room:{room}", "old", at=timedelta(hours=1))

    def reschedule(room, end):
        names = {"engine": engine, "relay": producer, "Session": Session, "timedelta": timedelta}
        exec(code.replace("ABCD", room), names | {"both": both, "end": end})

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(reschedule, "AB", [old_timer(room) for room in "AB"]))
    assert column(engine, "SELECT event_type FROM zzol_outbox_scheduled WHERE ended_at IS NULL") == ["round.ended"] * 2
