"""Following a list's links to the end shows each row once."""

import html
import re
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import KEY, TABLES, add_consumer_dead_letter, column, execute, make_dead, record
from tests.support.undone import add_undone
from zzol_relay.base.database.audit import write_audit
from zzol_relay.base.database.failed_attempts import FailedAttempt, record_attempts
from zzol_relay.base.reporting.error_report import ErrorReport
from zzol_relay.hub.redis.registry import HubReport
from zzol_relay.operations.clients import Clients

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

ROWS = 7
NUMBERS = range(1, ROWS + 1)


@pytest.fixture(autouse=True)
def short_pages(monkeypatch):
    for name in (
        "failure_lists._PAGE_SIZE",
        "scheduled._PAGE_SIZE",
        "audit._PAGE_SIZE",
        "events._MAX_RESULTS",
        "clients._PAGE_SIZE",
    ):
        monkeypatch.setattr(f"zzol_relay.dashboard.{name}", 2)


def read_to_the_end(admin, path, pattern):
    found = []
    for _ in range(ROWS):
        text = admin.get(path).text
        found += dict.fromkeys(re.findall(pattern, text))
        link = re.search('rel="next" href="([^"]+)"', text)
        if link is None:
            return found
        path = html.unescape(link[1])
    pytest.fail(f"the list has no last page: {path}")


def add_dead_letters(producer, engine):
    record(producer, engine, count=ROWS)
    make_dead(engine)


def add_consumer_dead_letters(producer, engine):
    for number in NUMBERS:
        add_consumer_dead_letter(engine, number, consumer="billing" if number % 2 else "mail")


def add_retries(producer, engine):
    """The outbox's own retries have an empty consumer name."""
    record(producer, engine, count=ROWS)
    execute(engine, "UPDATE zzol_outbox_event SET retry_count = 1")
    ids = column(engine, "SELECT event_id FROM zzol_outbox_event")
    attempts = [FailedAttempt(id, KEY, "room:A", None, "paid", ErrorReport("no", ""), retry_in=60) for id in ids]
    with engine.begin() as connection:
        record_attempts(connection, TABLES, "", attempts[:4])
        record_attempts(connection, TABLES, "billing", attempts[4:])


FAILURE_LISTS = {
    "dead-letters": add_dead_letters,
    "consumer-dead-letters": add_consumer_dead_letters,
    "retries": add_retries,
    "undone": lambda producer, engine: add_undone(engine, *NUMBERS),
}


@pytest.mark.extended
@pytest.mark.parametrize("path", FAILURE_LISTS)
def test_failed_events_in_both_orders(producer, engine, admin, path):
    FAILURE_LISTS[path](producer, engine)
    newest = read_to_the_end(admin, f"/{path}", 'name="id" value="([^"]+)"')
    oldest = read_to_the_end(admin, f"/{path}?order=oldest", 'name="id" value="([^"]+)"')
    assert len(newest) == len(set(newest)) == ROWS
    assert oldest == newest[::-1]


def test_scheduled_events_found_events_and_the_audit_log(producer, engine, admin):
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    with producer.begin(engine) as connection:
        for number in NUMBERS:
            producer.record(connection, "room:A", f"row{number}")
            producer.record(connection, "room:B", f"row{number}", at=tomorrow)
            write_audit(connection, TABLES, actor=f"row{number}", action="replay", affected=1, detail={})
    for path in ("/scheduled", "/find?only=recorded", "/find?only=recorded&q=room:A", "/audit"):
        assert sorted(map(int, read_to_the_end(admin, path, r"\brow(\d)"))) == list(NUMBERS), path


def test_rooms_and_their_members(admin, monkeypatch):
    rooms = [(f"room:row{number}", 1) for number in NUMBERS]
    members = [SimpleNamespace(user=f"row{number}", client="client", hub="hub") for number in NUMBERS]
    monkeypatch.setattr(Clients, "hubs", lambda self: {"hub": HubReport("hub", {}, ROWS, ROWS, 0.0, 0, [], {})})
    monkeypatch.setattr(Clients, "rooms", lambda self, first, count: (ROWS, rooms[first : first + count]))
    monkeypatch.setattr(Clients, "members", lambda self, channel: members)
    for path in ("/websockets", "/websockets/room?channel=room:A"):
        assert list(map(int, read_to_the_end(admin, path, r"\brow(\d)"))) == list(NUMBERS), path
