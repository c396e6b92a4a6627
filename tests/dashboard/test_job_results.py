"""The result of a whole replay or retry, and the page of its job."""

import re
import uuid
from datetime import timedelta
from typing import Any

import pytest
from sqlalchemy import update

from tests.dashboard.forms import LIST, act, confirm, words
from tests.support.cli import run_cli
from tests.support.consumers import add_entry
from tests.support.databases import ON_ONE_DATABASE, TABLES
from tests.support.outbox import KEY, add_consumer_dead_letter, column, execute, make_dead, record
from tests.support.retry_rows import add_retry
from tests.support.waiting import wait_until
from zzol_relay import RejectedError, RetryLater
from zzol_relay.base.deployment.sql.instances import InstanceStore
from zzol_relay.base.redis.keys import ShardKeys

pytestmark = [pytest.mark.usefixtures("relay_tables"), ON_ONE_DATABASE]

FAILED_AGAIN = "UPDATE zzol_inbox_dead_letter SET status = 'DEAD_LETTER', updated_at = UTC_TIMESTAMP(6)"


def totals(page: str) -> dict[str, int]:
    found = re.findall(r'data-outcome="(\w+)">(?:<a [^>]+>)?([\d,]+)', page)
    return {name: int(number.replace(",", "")) for name, number in found}


@pytest.mark.extended
def test_failures_beyond_the_first_page_are_counted_and_listed(
    producer, engine, make_relay, redis_client, admin, visit, monkeypatch
):
    monkeypatch.setattr("zzol_relay.dead_letters.sql.failure_list.BATCH", 35)
    events = [event for number in range(70) for event in record(producer, engine, f"r{number}")]
    for event in events[10:]:
        redis_client.lpush(ShardKeys(KEY).seen(str(event.event_id), 1), "of the wrong type")
    make_dead(engine)
    act(admin, "dead-letters", "replay-matching")
    place = f"/jobs/{producer.dead_letters.audit()[0].detail['job']}"
    assert totals(admin.get(place).text) == {"succeeded": 0, "failed": 0, "waiting": 70}
    make_relay(engine, [], max_attempts=1)
    wait_until(lambda: totals(admin.get(place).text)["waiting"] == 0)
    assert "Done." not in admin.get(place).text
    other_process = visit()
    other_process.log_in()
    for visitor in (admin, other_process):
        assert totals(visitor.get(place).text) == {"succeeded": 10, "failed": 60, "waiting": 0}
        pages = "".join(visitor.get(f"{place}?only=failed&page={number}").text for number in (1, 2))
        listed = re.findall(r'/events/([0-9a-f-]{36})"', pages)
        assert sorted(listed) == sorted(str(event.event_id) for event in events[10:])
    assert admin.get(f"{place}?only=nonsense").status == 400


@pytest.mark.parametrize(
    ("form", "is_pinned"),
    [({"do": "discard-matching"}, True), ({"do": "discard-matching"}, False), ({"do": "discard-selected"}, True)],
)
def test_letters_that_failed_again_after_the_preview_are_skipped(producer, engine, admin, monkeypatch, form, is_pinned):
    if not is_pinned:
        monkeypatch.setattr("zzol_relay.dashboard.confirmations._MAX_READ_ROWS", 1)
    for number in (1, 2, 3, 4):
        add_consumer_dead_letter(engine, number)
    preview = admin.query(f"{LIST}/preview", [*form.items(), *(("id", id) for id in "1234")])
    producer.consumer_dead_letters.replay([1, 2, 3], actor="bob")
    execute(engine, f"{FAILED_AGAIN} WHERE id < 3")
    sent = re.findall(r'"hidden" name="(\w+)" value="([^"]*)"', preview.text.partition('/act"')[2])
    place = admin.post(f"{LIST}/act", sent).place
    wait_until(lambda: 'data-state="done"' in admin.get(place).text)
    page = words(admin.get(place))
    assert "1 of 4 discarded" in page
    if is_pinned:
        assert "Skipped 2 events: failed again since the preview, and left in the list." in page
        assert "Skipped 1 event: already replayed by bob." in page
    else:
        assert "Skipped 3 events: replayed or discarded since the preview, so possibly in the list" in page
    assert [each.id for each in producer.consumer_dead_letters.list()] == [1, 2]
    assert sum(entry.detail.get("skipped", 0) for entry in producer.dead_letters.audit()) == 3


def test_a_confirmation_names_its_letter_and_refuses_it_once_it_has_changed(producer, engine, admin):
    add_consumer_dead_letter(engine, 1)
    form = {"do": "discard-selected", "id": "1"}
    preview = admin.query(f"{LIST}/preview", form)
    assert f"Typepaid Channelorders:o1 Consumerbilling Event ID{uuid.UUID(int=1)}" in words(preview)
    producer.consumer_dead_letters.replay([1])
    execute(engine, FAILED_AGAIN)
    assert "Nothing was discarded. Skipped 1 event: failed again" in words(confirm(admin, LIST, preview))
    assert producer.consumer_dead_letters.discard([1]) == 1
    preview = admin.query(f"{LIST}/preview", form | {"do": "replay-selected"})
    assert "Nothing to replay This skips 1 event: already discarded" in words(preview)
    assert 'id="confirm"' not in preview.text


def test_a_selected_retry_is_skipped_only_if_its_cause_has_changed(producer, database, admin):
    for error, expected in (("OSError: new", "Nothing was discarded"), ("KeyError: 'b'", "1 of 1 discarded")):
        add_retry(database, 1, "KeyError: 'a'")
        preview = admin.query("/retries/preview", {"do": "discard-selected", "id": producer.retries.list()[0].id})
        add_retry(database, 1, error)
        assert expected in words(confirm(admin, "/retries", preview))


@pytest.mark.extended
@pytest.mark.parametrize("tool", ["dashboard", "command line"])
def test_a_bulk_discard_skips_the_retries_whose_cause_has_changed(
    producer, database, admin, child_env, monkeypatch, tool
):
    def fail_again(*question: Any) -> None:
        add_retry(database, 1, "OSError: new")
        add_retry(database, 2, "KeyError: 'b'")

    for number in (1, 2):
        add_retry(database, number, "KeyError: 'a'")
    if tool == "dashboard":
        preview = admin.query("/retries/preview", {"do": "discard-matching"})
        fail_again()
        report = words(confirm(admin, "/retries", preview))
    else:
        monkeypatch.setattr("zzol_relay.cli.retries.confirm", fail_again)
        report = run_cli("retries", "discard", "--all", **{f"ZZOL_{name}": url for name, url in child_env.items()}).err
    assert [each.last_error for each in producer.retries.list()] == ["OSError: new"]
    assert "1 event: failed again since the preview" in report


@pytest.mark.extended
def test_a_letter_says_how_its_replay_ended(start_consumer, redis_client, admin):
    def handle(session: Any, event: Any) -> None:
        if not event.replayed:
            raise ValueError("no")
        raise RejectedError("account is closed") if event.key == "A" else RetryLater(after=600)

    relay = start_consumer(handle, max_attempts=1)
    for number, key in enumerate("AB", 1):
        add_entry(redis_client, key, 1)
        wait_until(lambda number=number: relay.consumer_dead_letters.count() == number)
    ids = [letter.id for letter in relay.consumer_dead_letters.list()]
    rejected, discarded = (f"{LIST}/{id}" for id in ids)
    relay.consumer_dead_letters.replay(ids)
    place = f"/jobs/{relay.dead_letters.audit()[0].detail['job']}"
    wait_until(relay.retries.count)
    wait_until(lambda: relay.retries.discard([relay.retries.list()[0].id], actor="bob"))
    wait_until(lambda: "REJECTED" in admin.get(rejected).text and "DISCARDED" in admin.get(discarded).text)
    assert "the handler rejected it: account is closed" in words(admin.get(rejected))
    assert "This event was discarded by bob." in words(admin.get(discarded))
    page = words(admin.get(place))
    assert ("rejected account is closed" in page, "discarded by bob" in page, "Done." in page) == (True, True, False)


def test_a_history_says_if_it_has_not_searched_enough_of_the_audit(producer, engine):
    (event,) = record(producer, engine)
    for _ in range(3):
        producer.dead_letters.replay([uuid.UUID(int=1)])
    assert producer.events.history(event.event_id, audited=3).audit_complete
    history = producer.events.history(event.event_id, audited=2)
    assert not history.audit_complete
    with engine.begin() as connection:
        connection.execute(update(TABLES.audit).values(at=history.record.created_at - timedelta(hours=1)))
    assert producer.events.history(event.event_id, audited=2).audit_complete


@pytest.mark.extended
def test_a_queued_replay_names_its_stopped_consumers(engine, database, admin):
    for number, consumer in enumerate(("billing", "mail", "ranking"), 1):
        add_consumer_dead_letter(engine, number, consumer=consumer, channel="room:ABCD")
    heartbeat = {"interval": 600, "declared": {"consumers": {"mail": "skip"}}}
    InstanceStore(database).beat(bytes(16), "box", "1", "worker", "closed", heartbeat)
    place = admin.post("/consumer-dead-letters/act", {"do": "replay-matching", "expected": "3"}).place
    wait_until(lambda: 'data-state="done"' in admin.get(place).text)
    execute(engine, "UPDATE zzol_inbox_dead_letter SET status = 'DONE' WHERE consumer = 'ranking'")
    page = admin.get(place).text
    assert "of 3 queued" in page
    assert "The outcome is unknown for 1 event" in page
    assert re.findall(r"No process is running consumer (\w+)", page) == ["billing"]
    assert ">mail</td>" in page
    assert page.count(">room:ABCD</td>") == 3


def test_the_audit_log_and_the_job_outlive_the_letter(producer, engine, admin):
    add_consumer_dead_letter(engine, 7, last_error="KeyError: <secret>")
    producer.consumer_dead_letters.discard([7], actor="bob")
    execute(engine, "DELETE FROM zzol_inbox_dead_letter")
    event_id = uuid.UUID(int=7)
    assert "1 paid for billing (KeyError)channel orders:o7" in words(admin.get("/audit"))
    for path in (f"/events/{event_id}", f"/find?q={event_id}", f"{LIST}/7?event={event_id}"):
        assert admin.get(path).place == f"/audit?event={event_id}"
    actions = words(admin.get(f"/audit?event={event_id}"))
    assert re.search(r"bob ?discard ?paid in orders:o7 for billing \(KeyError\) ?discarded", actions)
    (job,) = column(engine, "SELECT id FROM zzol_relay_job")
    page = admin.get(f"/jobs/{job}")
    assert re.search("paid ?billing ?orders:o7 ?discarded ?Original cause: KeyError", words(page))
    assert "secret" not in page.text


def test_postponements_do_not_make_a_retry_the_last_attempt(start_consumer, database, visit):
    relay = start_consumer(max_attempts=3)
    relay.beat()
    for number, error in enumerate(("RetryLater: the bank is closed", "KeyError: 'iban'"), 1):
        add_retry(database, number, error)
        add_retry(database, number, error)
    visitor = visit(relay)
    visitor.log_in()
    previews = [words(visitor.get(f"/retries/preview?do=retry-matching&error={text}")) for text in ("bank", "iban")]
    assert all("Retry 1 failing event?" in each for each in previews)
    assert ["This is the last attempt" in each for each in previews] == [False, True]


def test_an_unpublished_event_is_not_skipped_as_finished(producer, engine, admin):
    (event,) = record(producer, engine)
    page = words(admin.get(f"/dead-letters/preview?do=discard-selected&id={event.event_id}"))
    assert ("never in this list" in page, "PENDING" in page) == (True, True)
