import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from django.utils import timezone

from town import tasks
from town.models import Note
from zzol_relay import ConfigurationError, GiveUp, testing
from zzol_relay.django import cancel, get_relay, now, publish, record
from zzol_relay.django.testing import pass_time, recorded_events, run_consumers


def notes():
    return list(Note.objects.order_by("id").values_list("text", flat=True))


@transaction.atomic
def commit(*arguments, **options):
    return record(*arguments, **options)


class Scenarios:
    databases = frozenset({"default", "billing"})

    def test_jobs_run_once_and_only_if_committed(self):
        tasks.note.enqueue("plain")
        with suppress(ZeroDivisionError), transaction.atomic():
            tasks.note.enqueue("undone")
            raise ZeroDivisionError
        tasks.note_async.enqueue(text="async")
        assert notes() == []
        assert [run_consumers(), run_consumers()] == [2, 0]
        assert notes() == ["plain", "async"]

    def test_a_job_continues_in_the_other_database(self):
        with recorded_events("billing") as events:
            tasks.chain.enqueue()
            assert run_consumers() == 2
        assert notes() == ["invoice"]
        events.committed.one(channel="tasks.invoices", type="town.tasks.invoice")

    def test_timers_of_both_databases_fire_in_order(self):
        for job, minutes in [(tasks.invoice, 7), (tasks.chain, 60)]:
            job.using(run_after=timezone.now() + timedelta(minutes=minutes)).enqueue()
        tasks.note.using(run_after=timezone.now() + timedelta(minutes=5)).enqueue("first")
        assert pass_time("2m") == 0
        pass_time("5m")
        assert notes() == ["first", "invoice"]

    def test_a_timer_renews_itself(self):
        testing.set_time(get_relay("default"), datetime(2031, 1, 1, 10, tzinfo=UTC))
        commit("room:A", "tick", at=now(using="default").replace(second=50, microsecond=0), name="tick")
        canceled = commit("room:A", "said", at="1m")
        with recorded_events() as events:
            with transaction.atomic():
                cancel(canceled.event_id, using="default")
            pass_time(70)
        assert [each for each in notes() if each.startswith(("tick", "said"))] == ["tick 1", "tick 2", "tick 3"]
        assert [each for each in notes() if each.startswith("at")] == ["at 00:50", "at 01:00", "at 01:10"]
        events.scheduled.one(name="tick", occurred_at=now(using="default").replace(second=20, microsecond=0))

    def test_a_kept_timer_merges_wins(self):
        for _ in range(6):
            commit("room:A", "win")
            pass_time(2)
        assert [each for each in notes() if "rebuild" in each] == ["rebuild 1", "rebuild 2"]

    def test_a_due_timer_is_not_kept(self):
        assert all(commit("room:A", "rebuild", at=at, name="n", replace=False) for at in ("0s", "1s"))
        assert pass_time(1) == 2

    def test_recurring_events(self):
        pass_time("15h")
        assert notes() == []
        pass_time("25h")
        assert notes() == ["reset 1", "reset 2"]

    def test_a_failure_is_rolled_back_reaches_the_test_and_is_retried(self):
        for kind in ("reject", "fail", "other", "said"):
            commit("room:A", kind, "hello")
        with pytest.raises(KeyError):
            run_consumers()
        assert notes() == []
        Note.objects.create(text="fixed")
        assert run_consumers() == 2
        assert notes() == ["fixed", "fail 2", "said 4", "heard hello"]

    def test_callbacks_never_pay_and_refund(self):
        for data in ("open", "closed", "confused"):
            commit("room:A", "pay", data)
        with pytest.raises(GiveUp, match="too late"):
            run_consumers()
        assert notes() == ["paid", "GiveUp: refused"]

    def test_direct_events(self):
        publish("room:A", "said", "json", latest="mark")
        publish("room:A", "said", bytearray(b"\xff"))
        assert [run_consumers(), run_consumers()] == [2, 0]
        assert notes() == ["said None", "heard json", "said None", "heard {'b64data': '/w=='}"]

    def test_no_helper_skips_a_consumer_silently(self):
        relay = get_relay("default")
        for helper in (testing.run_consumers(relay), testing.pass_time(relay, 1)):
            with pytest.raises(ConfigurationError, match=r"zzol_relay\.django\.testing"):
                asyncio.run(helper)
        with transaction.atomic(), pytest.raises(AssertionError, match="only after the commit"):
            run_consumers()


class InATransaction(Scenarios, TestCase):
    def test_an_endless_chain_fails(self):
        commit("room:A", "echo")
        with mock.patch("zzol_relay.django.inline._MAX_ROUNDS", 5), pytest.raises(AssertionError, match="5"):
            run_consumers()


class WithCommits(Scenarios, TransactionTestCase):
    def test_publishing_to_redis(self):
        commit("room:A", "other")
        assert [entry.type for entry in testing.run_relay_once(get_relay("default"))] == ["other"]


class WithoutDatabase(SimpleTestCase):
    def test_it_is_refused(self):
        with pytest.raises(AssertionError, match="use a TestCase"):
            run_consumers()


def test_with_the_plain_db_fixture(db):
    Scenarios().test_jobs_run_once_and_only_if_committed()
    Scenarios().test_no_helper_skips_a_consumer_silently()


def test_time_with_the_plain_db_fixture(db):
    Scenarios().test_a_kept_timer_merges_wins()
