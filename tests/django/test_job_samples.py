"""A sample of a stored job of ``django.tasks``. Never edit a sample: users' servers contain such data."""

import orjson
import pytest
from django.db import transaction

from tests.django.consumer_setup import _quick  # noqa: F401
from tests.django.test_tasks_backend import use, work  # noqa: F401
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay.django import record

JOB = b"""
    {"task":"tests.django.project.shop.jobs.plain","args":[1,[2]],"kwargs":{"key":"a"},"at":"2027-01-09T12:00:00+00:00"}
"""


@ON_ONE_DATABASE
@pytest.mark.extended
def test_a_stored_job_runs(use):  # noqa: F811
    jobs = use()
    with transaction.atomic():
        record("tasks.default", "tests.django.project.shop.jobs.plain", orjson.loads(JOB))
    work()
    wait_until(lambda: jobs.calls)
    assert jobs.calls == [((1, [2]), {"key": "a"})]
