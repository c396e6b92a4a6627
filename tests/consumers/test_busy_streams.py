"""A consumer that ignores most of the events in a busy stream says so, in the log and in the finding about its lag."""

import time

import pytest

from tests.support.consumers import KEY, ORDERS, add_entry, group_info, write
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import Entry
from zzol_relay.consumers.consumer import Consumer
from zzol_relay.consumers.monitoring.ignored_entries import IgnoredEntries
from zzol_relay.consumers.redis.group import Received
from zzol_relay.consumers.targets import Handler

WARNING = "ignores most entries of a busy stream"
ADVICE = "ignores most of the events in a busy stream"


def count(ignored, *, frames, gap_ms, types=frozenset({"paid"})):
    """Read 1,000 entries, of which the first are ``frames``."""
    consumer = Consumer(name="billing", stream=ORDERS, target=Handler(write), types=types)
    for number in range(1000):
        id_ = f"{number * gap_ms}-1"
        entry = Entry(id_, [b"type", b"frame" if number < frames else b"paid"])
        ignored.count(consumer, [Received(KEY, id_, entry)])


@pytest.mark.parametrize(("frames", "gap_ms", "is_reported"), [(501, 100, True), (500, 1, False), (1000, 101, False)])
def test_the_stream_must_be_both_busy_and_mostly_ignored(frames, gap_ms, is_reported, caplog):
    ignored = IgnoredEntries()
    count(ignored, frames=frames, gap_ms=gap_ms)
    assert ignored.is_mostly_ignored(KEY) == (WARNING in caplog.text) == is_reported


def test_the_report_ends_when_the_frames_have_moved():
    ignored = IgnoredEntries()
    count(ignored, frames=1000, gap_ms=1)
    count(ignored, frames=0, gap_ms=1)
    assert not ignored.is_mostly_ignored(KEY)


@pytest.mark.extended
@ON_ONE_DATABASE
def test_frames_behind_a_failing_event_are_named_once(relay_tables, start_consumer, redis_client, caplog):
    def fail(session, event):
        raise KeyError("price")

    add_entry(redis_client, "A", 1)
    ((_, fields),) = redis_client.xrange(KEY)
    redis_client.delete(KEY)
    began_ms = int(time.time() - 120) * 1000
    with redis_client.pipeline() as pipeline:
        pipeline.xadd(KEY, fields, id=f"{began_ms}-0")
        for number in range(1, 2100):
            pipeline.xadd(KEY, fields | {"type": "frame"}, id=f"{began_ms + 50 * number}-0")
        last = pipeline.execute()[-1]

    relay = start_consumer(fail, declare={"types": [fields["type"]], "max_attempts": 10_000}, heartbeat_interval=0.5)

    wait_until(lambda: any(each.name == "lag:billing" and ADVICE in each.advice for each in relay.diagnose()))
    wait_until(lambda: group_info(redis_client)["last-delivered-id"] == last)
    assert caplog.text.count(WARNING) == 1
