"""A project's own tests, with Django's runner and with pytest-django: those of the reference page, and harder ones."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column
from tests.support.pages import Page
from tests.support.processes import ROOT

SETTINGS = """
import os

import pymysql

pymysql.install_as_MySQLdb()

from relay_settings import *
from tests.django.project.settings import DATABASES, SECRET_KEY

DATABASES["default"]["ENGINE"] = "django.db.backends.mysql"
ZZOL_RELAY |= {"redis_url": os.environ["REDIS_URL"], "schema": "production"}
"""
MORE = """
import threading
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest import mock

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings

from moves import move
from rooms import open_room
from tests.support.waiting import wait_until
from zzol_relay import RecordingError, UnknownStreamError
from zzol_relay.app.internals import process_of
from zzol_relay.base.effective_settings.rules import EffectiveSettings
from zzol_relay.base.effective_settings.sql import read_effective_settings
from zzol_relay.django import apublish, block, get_relay, now, publish, record, record_now
from zzol_relay.django.testing import recorded_events
from zzol_relay.testing import pass_time, run_relay_once, set_time, stream_entries


class InATransaction(TestCase):
    @classmethod
    def setUpTestData(cls):
        open_room("OLD")

    def test_only_blocks_that_succeed_count(self):
        with recorded_events() as events, self.captureOnCommitCallbacks(execute=True) as hooks:
            with suppress(ValueError), transaction.atomic():
                record("room:A", "undone")
                raise ValueError
            with transaction.atomic(savepoint=False):
                with transaction.atomic():
                    assert record_now("room:A", "kept").sequence == 1
                assert events.committed == []
            assert events.committed.types == ["kept"]
            open_room("A")
        assert (events.committed.types, events.uncommitted.types, hooks) == (["kept", "opened"], ["undone"], [])
        ours = [each for each in threading.enumerate() if "zzol" in each.name]
        for thread in ours:
            # That of another test's apublish() ends by itself. Those of a running relay would not.
            thread.join(30)
        assert [each for each in ours if each.is_alive()] == []

    def test_several_channels(self):
        with recorded_events() as events:
            move("ann", "B", "A")
        assert events.committed.types == ["left", "joined"]

    def test_the_transaction_of_the_test_does_not_count(self):
        with self.assertRaisesRegex(RecordingError, "TestCase does not count"):
            record("room:A", "t")

    def test_what_has_committed_shows_inside_a_later_block(self):
        @transaction.atomic
        def view(kind):
            record("room:A", kind)
            return events.committed.types

        with recorded_events() as events:
            assert [view("first"), view("second")] == [[], ["first"]]
            with transaction.atomic(savepoint=False):
                record("room:A", "third")
            with suppress(ValueError), transaction.atomic():
                record("room:A", "undone")
                assert events.committed.types == ["first", "second", "third"]
                raise ValueError
            with transaction.atomic():
                record("room:A", "fourth")
            assert view("fifth")[-1] == "fourth"
        assert [each.sequence for each in events.committed] == [1, 2, 3, 4, 5]
        assert events.uncommitted.types == ["undone"]

    @override_settings(ZZOL_RELAY={"streams": ["room"], "redis_url": "unix:///nonexistent/redis.sock"})
    async def test_direct_events_need_no_redis(self):
        publish("room:A", "unseen")
        with recorded_events() as events:
            publish("room:A", "tapped", {"by": "ann"})
            await apublish("room:A", "moved")
            with self.assertRaises(UnknownStreamError):
                publish("other:A", "t")
        assert (events, events.published.types) == ([], ["tapped", "moved"])
        events.published.one(data={"by": "ann"})

    async def test_async(self):
        with recorded_events() as events:
            await sync_to_async(open_room)("A")
            assert events.committed.types == ["opened"]


class WithOtherSettings(TestCase):
    @override_settings(ZZOL_RELAY=settings.ZZOL_RELAY | {"retention": "30d", "heartbeat_interval": 0.1})
    @mock.patch("zzol_relay.base.effective_settings.rules.STORE_AFTER_SECONDS", 0)
    def test_no_value_is_inherited(self):
        relay = get_relay()
        database = process_of(relay).database
        assert read_effective_settings(database, relay.settings) == EffectiveSettings([], [], {})
        relay.start()
        wait_until(lambda: "retention" in read_effective_settings(database, relay.settings).stored)

    test_again = test_no_value_is_inherited


class EachTestHasItsOwnClock:
    def test_the_clock(self):
        assert now().year == 2030
        set_time(get_relay(), datetime(2040, 1, 1, tzinfo=UTC))
        with override_settings(ZZOL_RELAY=settings.ZZOL_RELAY | {"retention": "30d"}):
            assert now().year == 2040

    async def test_the_clock_on_other_threads(self):
        assert now().year == 2030
        set_time(get_relay(), datetime(2050, 1, 1, tzinfo=UTC))
        assert (await sync_to_async(now)()).year == 2050


class ClockWithoutDatabase(EachTestHasItsOwnClock, SimpleTestCase):
    pass


class ClockInATransaction(EachTestHasItsOwnClock, TestCase):
    @classmethod
    def setUpTestData(cls):
        assert now().year == 2030

    def test_the_real_time_works_until_the_first_call(self):
        with transaction.atomic():
            assert record("room:A", "t", at=datetime.now(UTC)).occurred_at <= datetime.now(UTC)
            block("eve", until=now() + timedelta(hours=1))
            # The clock continues from the first event's time.
            assert abs(record("room:A", "t").occurred_at - datetime.now(UTC)) < timedelta(minutes=1)
        with connection.cursor() as cursor:
            cursor.execute("SELECT TIMESTAMPDIFF(HOUR, UTC_TIMESTAMP(6), ends_at) FROM zzol_relay_block")
            assert cursor.fetchone() == (0,)


class ClockWithCommits(TransactionTestCase):
    def test_a_timer_fires_at_its_time(self):
        ends_at = now() + timedelta(hours=1)
        with transaction.atomic():
            record("room:A", "ended", at=ends_at)
        async_to_sync(pass_time)(get_relay(), "1h", timeout=50)
        (entry,) = stream_entries(get_relay(), "room")
        assert datetime.fromisoformat(entry.time) == ends_at <= now()


class WithCommits(TransactionTestCase):
    # With this, Django sends no signal after the flush.
    available_apps = ["zzol_relay.django"]

    def test_nothing_is_left_of_other_tests(self):
        with connection.cursor() as cursor:
            assert cursor.execute("SELECT 1 FROM zzol_outbox_event UNION SELECT 1 FROM zzol_outbox_scheduled") == 0
        with recorded_events() as events:
            open_room("A")
        assert events.committed.one().sequence == 1
        assert stream_entries(get_relay(), "room") == []
        assert [entry.type for entry in run_relay_once(get_relay())] == ["opened"]
        publish("room:A", "direct")
        assert stream_entries(get_relay(), "room")[-1].type == "direct"

    test_again = test_nothing_is_left_of_other_tests
"""


@pytest.mark.release
@pytest.mark.slow
@ON_ONE_DATABASE
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("command", "passed"),
    [("django test --no-input", r"Ran 17 tests"), ("pytest -q -p no:cacheprovider -p no:asyncio", r"\b18 passed")],
    ids=["django", "pytest"],
)
def test_the_tests_of_a_project(command, passed, tmp_path, child_env, engine, redis_client):
    Page("reference/django-reference.md").write_programs(tmp_path)
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "test_more.py").write_text(MORE)
    done = subprocess.run(
        [sys.executable, "-W", "error", "-m", *command.split()], cwd=tmp_path,
        env={**os.environ, **child_env, "PYTHONPATH": str(ROOT), "DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True, text=True, timeout=280, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(passed, done.stdout + done.stderr)
    assert column(engine, "SHOW TABLES") == []
    assert redis_client.keys("zzol:*") == []
