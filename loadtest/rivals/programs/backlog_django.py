"""The settings of the Django project in ``rivals --jobs``, with the queue ``BACKLOG_QUEUE``.

As a program, this is the application. It creates the tables, and then enqueues jobs one by one: each line of its input
says how many.
"""

import importlib
import itertools
import os
import sys
from typing import Any

import backlog_job as job
import django
from django.core.management import call_command

from loadtest.harness.django_setup import database_entry

_QUEUE = os.environ["BACKLOG_QUEUE"]

SECRET_KEY = "unused"
DATABASES = {"default": {**database_entry(os.environ["ZZOL_DATABASE_URL"]), "CONN_MAX_AGE": None}}
INSTALLED_APPS = ["backlog_django_tasks"]
TASKS: dict[str, Any] = {}

if _QUEUE == "django-queue":
    INSTALLED_APPS += ["zzol_relay.django"]
    ZZOL_RELAY = {"redis_url": job.REDIS_URL}
    TASKS["default"] = {
        "BACKEND": "zzol_relay.django.tasks.Backend",
        "OPTIONS": {"default": {"concurrency": job.CONCURRENCY}},
    }
elif _QUEUE == "django-tasks-db":
    INSTALLED_APPS += ["django_tasks_db"]
    TASKS["default"] = {"BACKEND": "django_tasks_db.DatabaseBackend"}


def _run_application() -> None:
    django.setup()
    call_command("migrate", verbosity=0)
    enqueue = importlib.import_module("backlog_django_tasks").enqueue
    jobs = itertools.chain.from_iterable(job.backlog())
    print("ready", flush=True)
    for line in sys.stdin:
        for each in itertools.islice(jobs, int(line)):
            enqueue(each)
        print("enqueued", flush=True)


if __name__ == "__main__":
    _run_application()
