"""What a process logs about its jobs, and about having none."""

import logging

import pytest

from tests.support.consumers import add_numbers, group_is_done, wait_until_reading
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay.app.internals import process_of

pytestmark = ON_ONE_DATABASE


@pytest.mark.parametrize("kind", ["task", "consumer"])
def test_each_job_has_one_line_without_its_data(kind, start_task, start_consumer, service, redis_client, caplog):
    caplog.set_level(logging.DEBUG, "zzol_relay.jobs")
    service.errors = {987654321: [ValueError("987654321")]}
    add_numbers(redis_client, "A", [987654321])
    if kind == "task":
        start_task()
    else:
        start_consumer(lambda session, event: service(event))
    service.wait_for(2)
    wait_until(lambda: group_is_done(redis_client))
    lines = [record for record in caplog.records if record.name == "zzol_relay.jobs"]
    assert [(line.consumer, line.channel, line.attempt, line.outcome) for line in lines] == [
        ("billing", "orders:A", 1, "ValueError"),
        ("billing", "orders:A", 2, "returned"),
    ]
    assert not any("987654321" in line.getMessage() for line in lines)


def test_a_process_without_a_shard_says_so_once(start_task, redis_client, caplog, monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.monitoring.standby._NOTICE_SECONDS", 0.3)
    first = process_of(start_task())
    wait_until_reading(redis_client)
    second = process_of(start_task())
    wait_until(lambda: second.beat() or "held no shard" in caplog.text)
    first.beat()
    second.beat()
    (notice,) = [record for record in caplog.records if "held no shard" in record.getMessage()]
    assert (notice.streams, "reshard" in notice.getMessage()) == ("orders", True)
