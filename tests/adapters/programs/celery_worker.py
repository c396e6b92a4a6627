"""A Celery worker with the prefork pool. It first queues a task for each step among its arguments."""

import os
import sys

from celery import Celery

from tests.adapters.programs.channels_server import run

OPTIONS = "--pool prefork --concurrency 2 --without-mingle --without-gossip --without-heartbeat"

celery = Celery(broker=os.environ["ZZOL_REDIS_URL"])


@celery.task
def task(number, parent):
    assert os.getpid() != parent
    run(number)


for number in sys.argv[1:]:
    task.delay(number, os.getpid())
celery.worker_main(["worker", *OPTIONS.split()])
