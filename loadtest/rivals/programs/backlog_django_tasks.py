"""The only app of ``backlog_django``. Its job inserts a row through Django's connection."""

import importlib
import os

import backlog_job as job
import django
from django.db import connection


def insert(data: job.Job) -> None:
    job.begin(data)
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO effect (n) VALUES (%s)", [data["n"]])
    job.end(data)


if os.environ["BACKLOG_QUEUE"] == "django-celery":
    from celery import Celery  # type: ignore[import-untyped]

    app = Celery("backlog", broker=job.REDIS_URL)
    app.conf.update(task_ignore_result=True, task_acks_late=True, worker_prefetch_multiplier=1000 // job.CONCURRENCY)
    # Celery would otherwise close the connection after each job, whatever CONN_MAX_AGE says.
    app.conf.update(CELERY_DB_REUSE_MAX=1_000_000)
    enqueue = app.task(name="work")(insert).delay
else:
    _framework = importlib.import_module("django.tasks" if django.VERSION >= (6, 0) else "django_tasks")
    # A worker finds the task under its function's name.
    globals()["insert"] = _task = _framework.task(insert)
    enqueue = _task.enqueue
