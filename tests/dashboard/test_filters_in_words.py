"""The audit log and the confirmations describe filters in words."""

import re

import pytest

from tests.dashboard.forms import LIST, act, words
from tests.support.outbox import add_consumer_dead_letter, execute, make_dead, record
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("relay_tables")


@pytest.mark.parametrize("path", [LIST, "/dead-letters"])
def test_the_audit_log_keeps_the_name_of_the_cause(producer, engine, admin, path):
    record(producer, engine, count=2)
    make_dead(engine)
    execute(engine, "UPDATE zzol_outbox_event SET last_error = 'KeyError: no'")
    for number in (1, 2):
        add_consumer_dead_letter(engine, number, last_error="KeyError: no")
    cause = re.findall(r'name="cause" value="(\d+)"', admin.get(path).text)[0]
    preview, _ = act(admin, path[1:], "replay-matching", ("cause", cause), ("newer_than", "6000"))
    assert "1 h 40 min" in words(preview)
    audit = words(admin.get("/audit"))
    assert re.search(r"newer than 1 h 40 min, failed before [\d-]+ [\d:]+ UTC, caused by KeyError", audit)
    assert cause not in audit
    assert producer.dead_letters.audit()[0].detail["filter"]["cause"] == int(cause)

    for table in ("zzol_outbox_event", "zzol_inbox_dead_letter"):
        execute(engine, f"UPDATE {table} SET last_error = 'OSError: another cause'")
    audit = words(admin.get("/audit"))
    assert "caused by KeyError" in audit
    assert "OSError" not in audit


def test_the_text_of_a_filter_stays_text(engine, admin):
    add_consumer_dead_letter(engine, 1, last_error="<b>no")
    admin.post(f"{LIST}/act", {"do": "discard-matching", "expected": "1", "error": "<b>"})
    wait_until(lambda: "error contains &#34;&lt;b&gt;&#34;" in admin.get("/audit").text)
