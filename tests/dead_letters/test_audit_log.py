"""The audit log has one row for each job, and can be filtered by operator."""

import pytest

from tests.support.outbox import add_consumer_dead_letter
from zzol_relay import DeadLetterFilter
from zzol_relay.app.internals import process_of
from zzol_relay.dead_letters.audit_log import read_log

pytestmark = pytest.mark.usefixtures("relay_tables")


def test_the_batches_of_a_job_are_one_row(producer, engine, monkeypatch):
    monkeypatch.setattr("zzol_relay.dead_letters.sql.failure_list.BATCH", 1)
    for number in range(1, 25):
        add_consumer_dead_letter(engine, number)
    producer.consumer_dead_letters.discard([1], actor="Ann")
    producer.consumer_dead_letters.replay(DeadLetterFilter(), actor="bob")
    audit = process_of(producer).tools.audit

    (replay,), below = read_log(audit, limit=1)
    assert (replay.affected, replay.detail["ids"], replay.detail["letters"][0]["count"]) == (23, [*range(2, 25)], 23)
    (discard,), below = read_log(audit, limit=1, below=below)
    assert (discard.actor, below) == ("Ann", None)
    assert read_log(audit, limit=5, actor="an") == ([discard], None)
