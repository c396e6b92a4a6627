"""The History page lists the outages of both servers."""

import re

import pytest

from tests.support.outbox import execute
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
