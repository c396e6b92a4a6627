"""The contract: each test is one rule, which holds for every kind of job and every way of running an event.

| To | See |
|---|---|
| write a test | ``job.py`` and ``service.py`` |
| add a kind or a way | ``kinds.py`` and ``ways.py`` |
| allow an exception to a rule | ``differences.py`` |
| choose what ``make test`` runs | ``cases.py`` |

Select cases by name, as in ``-k django_task-replay``.
"""

import pytest

from tests.conftest import FAST
from tests.consumers.contract.job import Job
from tests.support.timeouts import settings_with


@pytest.fixture
def job(kind, way, engine, relay_tables, redis_server, redis_client, make_relay, start_consumer):
    """``start_consumer`` shortens the pauses."""
    settings = settings_with(FAST | {"redis_url": redis_server.url, "consumer_idle": 0.5})
    job = Job(kind, way, engine, redis_client, settings, make_relay)
    yield job
    job.service.end_hangs()
    job.stop()
