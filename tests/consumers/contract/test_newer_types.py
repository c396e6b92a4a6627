"""No kind of job skips an event whose type a newer declaration has."""

import pytest

from tests.consumers.contract.cases import every_case
from tests.consumers.contract.ways import FIRST
from tests.support.consumers import KEY, wait_until_reading
from tests.support.waiting import wait_until
from zzol_relay.app.internals import process_of
from zzol_relay.base.deployment.sql.announcements import Declaration, announce
from zzol_relay.testing.publishing import count_unpublished

pytestmark = pytest.mark.regular

OLD = ("order.other",)
NEW = ("order.other", "order.paid")


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr("zzol_relay.consumers.transactions.transaction._NEWER_TYPE_RETRY_SECONDS", 0.1)
    monkeypatch.setattr("zzol_relay.consumers.scheduling.deferred_lanes.DEFER_SECONDS", 0.05)
    monkeypatch.setattr("zzol_relay.base.deployment.sql.announcements.REUSE_SECONDS", 0.05)


def announce_the_new_release(job):
    announce(process_of(job.operator).database, [Declaration("billing", "orders", NEW)])


def assert_that_only_the_new_release_applies_it(job):
    wait_until(lambda: any("a release that knows order.paid" in each.last_error for each in job.retries().values()))
    assert job.service.calls == []
    job.restart(types=NEW)
    wait_until(lambda: job.states().get("A") == "applied")
    assert job.service.calls == ["A"]


@every_case(quick="task-first")
def test_it_waits_without_using_an_attempt(job):
    job.start()
    job.restart(types=OLD)
    announce_the_new_release(job)
    job.begin()
    assert_that_only_the_new_release_applies_it(job)


@every_case(ways=[FIRST])
def test_it_also_waits_if_it_is_fetched_from_the_outbox(job, redis_client):
    job.start(types=OLD)
    wait_until_reading(redis_client)
    job.stop()
    announce_the_new_release(job)
    job.send("A")
    wait_until(lambda: not count_unpublished(job.operator))
    assert redis_client.xtrim(KEY, maxlen=0, approximate=False)
    job.add_worker()
    assert_that_only_the_new_release_applies_it(job)
