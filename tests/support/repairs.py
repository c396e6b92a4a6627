"""A deployment that repairs Redis data loss one step at a time."""

from contextlib import contextmanager
from unittest import mock

import pytest

from tests.support.outbox import execute, record
from tests.support.restorable_redis import restorable_redis
from tests.support.streams import entries, statuses
from tests.support.waiting import wait_until
from zzol_relay import Stream
from zzol_relay.base.redis.epochs import _EPOCH

ROOM = Stream(name="room")


class Deployment:
    """An application that only records, and a plain worker that takes one step at a time."""

    def __init__(self, engine, make_relay, older, stream=ROOM, **settings):
        self.engine, self.older, self.redis = engine, older, older.client()
        settings["redis_url"] = older.server.url
        self.make = lambda streams=(stream,), **more: make_relay(engine, streams, **settings, **more)
        self.app = self.make(worker=False, mode="polling", start=False)
        self.app.run_once()
        self.worker = self.make([], worker=False, start=False)

    def record(self, channel="A", count=1, **fields):
        return record(self.app, self.engine, channel, count, **fields)

    def settle(self):
        def done():
            self.worker.run_once()
            return statuses(self.engine).keys().isdisjoint({"PENDING", "IN_PROGRESS"})

        wait_until(done)
        self.worker.run_once()

    def publish(self, channel="A", count=1, **fields):
        events = self.record(channel, count, **fields)
        self.settle()
        return events

    def sequences(self, channel="A"):
        return [each.sequence for each in entries(self.redis) if each.subject == f"room:{channel}"]

    def findings(self):
        return {each.name: each for each in self.worker.diagnose()}

    def age(self, seconds):
        """Let the database believe that all has happened so much earlier."""
        for table, columns in (("outbox_event", "created_at due_at"), ("relay_check", "checked_at rechecked_at")):
            back = ", ".join(f"{name} = {name} - INTERVAL {seconds} SECOND" for name in columns.split())
            execute(self.engine, f"UPDATE zzol_{table} SET {back}")


@pytest.fixture
def deploy(engine, make_relay):
    made = []
    with restorable_redis() as older:
        yield (
            lambda *stream, **settings: (
                made.append(Deployment(engine, make_relay, older, *stream, **settings)) or made[-1]
            )
        )
        for each in made:
            each.redis.close()


@contextmanager
def without_info():
    """As if Redis did not say which process it is."""
    with mock.patch("zzol_relay.base.redis.epochs._EPOCH", _EPOCH.replace("'INFO'", "'NO-INFO'")):
        yield
