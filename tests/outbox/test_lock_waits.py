"""The log names a channel that one transaction holds for long while another one waits for it."""

import gc
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.outbox import lock_waits

pytestmark = [ON_ONE_DATABASE, pytest.mark.usefixtures("relay_tables")]


def warnings(caplog):
    return [each for each in caplog.messages if "another one waits" in each]


def commit(relay, engine):
    with Session(engine) as session, session.begin():
        relay.record_at_commit(session, "room:A", "waiting")


@pytest.mark.parametrize("options", [{}, {"at": timedelta(hours=1)}], ids=["now", "scheduled"])
async def test_the_warning_comes_while_the_event_loop_is_frozen(options, engine, make_relay, caplog, monkeypatch):
    monkeypatch.setattr(lock_waits, "_LONG_LOCK_SECONDS", 0.1)
    relay = make_relay(engine, [Stream(name="room")], worker=False)

    def commit_after_warning():
        with holder:
            wait_until(lambda: warnings(caplog))
            relay._process.outbox.recorder.lock_waits.warn_of_long_locks()
            holder.commit()

    with Session(engine) as holder, ThreadPoolExecutor() as threads:
        threads.submit(relay.record, holder, "room:A", "moved", {"card": "secret"}, **options).result()
        committed = threads.submit(commit_after_warning)
        commit(relay, engine)
        committed.result()
    (warning,) = warnings(caplog)
    assert "channel=room:A event_type=moved" in warning
    assert "record_at_commit()" in warning
    assert "secret" not in warning


def test_no_warning_without_a_waiter_or_for_a_short_lock(producer, engine, caplog, monkeypatch):
    waits = producer._process.outbox.recorder.lock_waits
    with ThreadPoolExecutor() as threads, Session(engine) as holder:
        producer.record(holder, "room:A", "moved")
        monkeypatch.setattr(lock_waits, "_LONG_LOCK_SECONDS", 0)
        waits.warn_of_long_locks()
        monkeypatch.setattr(lock_waits, "_LONG_LOCK_SECONDS", 600)
        threads.submit(commit, producer, engine)
        wait_until(lambda: waits.waiting)
        waits.warn_of_long_locks()
    assert warnings(caplog) == []


def test_an_ended_transaction_is_not_blamed_for_the_lock_of_another_process(producer, engine, caplog, monkeypatch):
    monkeypatch.setattr(lock_waits, "_LONG_LOCK_SECONDS", 0)
    waits = producer._process.outbox.recorder.lock_waits
    with ThreadPoolExecutor() as threads, engine.connect() as outer, engine.begin() as foreign:
        with outer.begin(), Session(outer) as session, session.begin():
            producer.record(session, "room:A", "moved")
        foreign.execute(text("SELECT * FROM zzol_outbox_channel FOR UPDATE"))
        threads.submit(commit, producer, engine)
        wait_until(lambda: waits.waiting)
        waits.warn_of_long_locks()
    assert warnings(caplog) == []


def test_ended_transactions_leave_no_locks_in_memory(producer, engine):
    commit(producer, engine)
    gc.collect()
    waits = producer._process.outbox.recorder.lock_waits
    assert not waits.latest
    assert not waits.waiting
