"""A backend for ``django.tasks``, and for its backport ``django_tasks``. ``manage.py zzol_consumers`` runs the jobs::

    TASKS = {"default": {"BACKEND": "zzol_relay.django.tasks.Backend"}}

Both frameworks read ``TASKS`` and ask the backend for its ``task_class``, so one class serves both. A job is an event
without a key, so it has no channel row, and waits for no other job.

Celery and other queues import every app's ``tasks`` module, so this one must load without either framework.
"""

from __future__ import annotations

import copy
import dataclasses
import os
import re
import socket
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from importlib import import_module
from types import ModuleType
from typing import Any

import django
from django.apps import apps
from django.db import connections, transaction
from django.utils import timezone

from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import ConfigurationError, GiveUp, InvalidEventError, RejectedError
from zzol_relay.base.events.event import MAX_TYPE
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.reporting.sentry import ignoring_logs
from zzol_relay.base.retry_policy import RetryLater, is_last_attempt
from zzol_relay.consumers.failures.transient_errors import transient_member
from zzol_relay.django.config import alias_of
from zzol_relay.django.events import record
from zzol_relay.django.private import set_return_value
from zzol_relay.django.queues import BACKEND, DEFAULT, Queue, stream_of
from zzol_relay.django.relays import get_relay
from zzol_relay.django.transactions import in_application_atomic

_FRAMEWORKS = ("django.tasks", "django_tasks")
_FRAMEWORK = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
_UNKNOWN_JOB_WAIT = timedelta(hours=1)
"""How long a job waits for a worker that knows its function, as it must during a deploy."""
_UNKNOWN_JOB_RETRY_SECONDS = 10
_TEST_CLOCK_REACH = timedelta(days=365)
"""A time up to this far ahead of the test clock belongs to it. Any other time belongs to the nearer clock."""

try:
    _base = import_module(f"{_FRAMEWORK}.base")
    _BaseBackend: Any = import_module(f"{_FRAMEWORK}.backends.base").BaseTaskBackend
    _SUCCESSFUL = _base.TaskResultStatus.SUCCESSFUL
except (ImportError, AttributeError):
    _BaseBackend = object


def require_framework() -> None:
    if _BaseBackend is object:
        raise ConfigurationError(f"TASKS: {BACKEND} needs Django 6, or the package django-tasks 0.12 or later")
    # This connects the receivers that log each job.
    import_module(f"{_FRAMEWORK}.signals")


class Backend(_BaseBackend):  # type: ignore[misc]
    """Records each job in the caller's ``atomic()`` block, or in a transaction of its own if none is open."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = False
    supports_priority = False

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        require_framework()
        if params["BACKEND"] != BACKEND:
            raise ConfigurationError(f'TASKS: write "BACKEND": "{BACKEND}", or no worker would run the jobs')
        super().__init__(alias, params)

    def validate_task(self, task: Any) -> None:
        """Accept a priority although it has no effect, or a reusable app that sets one couldn't be imported."""
        lenient = copy.copy(self)
        lenient.supports_priority = True
        _BaseBackend.validate_task(lenient, task)

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        self.validate_task(task)
        path = task.module_path
        if _find(path) is None:
            raise InvalidEventError("task", f"no worker could find {path}; write @task above a function in a module")
        result = _result(task, args, kwargs, id="", enqueued_at=timezone.now())
        data = {"task": path, "args": result.args, "kwargs": result.kwargs, "at": result.enqueued_at.isoformat()}
        stream = stream_of(self.alias, task.queue_name if self.queues else DEFAULT)
        alias = alias_of(None, stream)
        with nullcontext() if in_application_atomic(connections[alias]) else transaction.atomic(using=alias):
            event = record(stream, _type_of(path), data, at=_due_time(task.run_after, alias))
        result = dataclasses.replace(result, id=str(event.event_id))
        _send("task_enqueued", result)
        return result


def _due_time(run_after: datetime | None, alias: str) -> datetime | None:
    """In a test, move a time from ``timezone.now()`` to the test clock. Reusable apps know nothing of our ``now()``."""
    if run_after is None or (clock := process_of(get_relay(alias)).clock()).is_real:
        return run_after
    at = run_after.astimezone(UTC)
    ours = clock.application_time()
    real = datetime.now(UTC)
    is_ours = ours <= at <= ours + _TEST_CLOCK_REACH or abs(at - ours) <= abs(at - real)
    return run_after if is_ours else ours + (at - real)


def run_job(queue: Queue, event: InboundEvent) -> None:
    """The function of a queue's task."""
    enqueued_at = datetime.fromisoformat(event.data["at"])
    path, cause = event.data["task"], None
    try:
        task = _find(path)
    except Exception as error:
        # A deploy may have replaced only some of the files so far.
        task, cause = None, error
    if task is None:
        problem = "this worker has no such @task, in an installed app or in a module that it has imported"
        if cause is not None:
            problem = f"importing the module of this @task raised {type(cause).__name__}"
        due = max(enqueued_at.astimezone(UTC), event.occurred_at or enqueued_at.astimezone(UTC))
        if datetime.now(UTC) < due + _UNKNOWN_JOB_WAIT:
            raise RetryLater(problem, after=_UNKNOWN_JOB_RETRY_SECONDS) from cause
        raise GiveUp(problem) from cause
    # using() validates the task again, for which Django creates a backend in each call's new context.
    if (task.backend, task.queue_name) != (queue.backend, queue.name):
        task = task.using(backend=queue.backend, queue_name=queue.name)
    started_at = timezone.now()
    result = _result(
        task,
        event.data["args"],
        event.data["kwargs"],
        id=str(event.event_id),
        status=_base.TaskResultStatus.RUNNING,
        enqueued_at=enqueued_at,
        started_at=started_at,
        last_attempted_at=started_at,
        # Django takes the attempt's number from this list's length.
        worker_ids=[f"{socket.gethostname()}:{os.getpid()}"] * event.deliveries,
    )
    _send("task_started", result)
    context = [_base.TaskContext(task_result=result)] if task.takes_context else []
    try:
        value = task.call(*context, *result.args, **result.kwargs)
    except (Exception, SystemExit) as error:
        failure = error
    else:
        _finish(result, _SUCCESSFUL, value)
        return
    # Send the signal outside the except block, where Django would log the exception's message without redaction.
    if _ends_job(failure, event, queue):
        class_path = f"{type(failure).__module__}.{type(failure).__qualname__}"
        text = "".join(traceback.format_exception(failure))
        result.errors.append(_base.TaskError(exception_class_path=class_path, traceback=text))
        _finish(result, _base.TaskResultStatus.FAILED, None)
    raise failure


def _ends_job(error: BaseException, event: InboundEvent, queue: Queue) -> bool:
    if isinstance(error, ExceptionGroup):
        error = transient_member(error, is_from_call=True) or error
    if isinstance(error, RetryLater):
        return False
    is_final = isinstance(error, GiveUp | RejectedError) or event.replayed
    return is_final or is_last_attempt(event.deliveries, queue.options["max_attempts"])


def _find(path: str) -> Any:
    """Return the task with this path, or None. Importing runs code, so only installed apps' modules are imported."""
    name, _, attribute = path.rpartition(".")
    if name.endswith("__main__") or not (name in sys.modules or apps.get_containing_app_config(name)):
        return None
    try:
        module = import_module(name)
    except ModuleNotFoundError as error:
        is_itself_missing = f"{name}.".startswith(f"{error.name}.")
        if is_itself_missing:
            return None
        raise
    found = vars(module).get(attribute)
    return found if isinstance(found, tuple(base.Task for base in _imported("base"))) else None


def _type_of(path: str) -> str:
    """Name the event after its function, as far as a type's length and characters allow."""
    return re.sub(r"[^A-Za-z0-9._]", "-", path)[-MAX_TYPE:].lstrip("._-") or "task"


def _result(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any], **fields: Any) -> Any:
    times = dict.fromkeys(("started_at", "finished_at", "last_attempted_at"))
    defaults = {**times, "status": _base.TaskResultStatus.READY, "errors": [], "worker_ids": []}
    return _base.TaskResult(task=task, backend=task.backend, args=args, kwargs=kwargs, **defaults | fields)


def _finish(result: Any, status: Any, value: Any) -> None:
    result = dataclasses.replace(result, status=status, finished_at=timezone.now())
    set_return_value(result, value)
    # Django logs a failed job as an error, which Sentry would report beside our dead letter.
    with ignoring_logs(*_FRAMEWORKS):
        _send("task_finished", result)


def _send(signal: str, result: Any) -> None:
    # A receiver's error must not turn a job that has succeeded into a failure.
    for signals in _imported("signals"):
        getattr(signals, signal).send_robust(Backend, task_result=result)


def _imported(name: str) -> list[ModuleType]:
    """Return this module of each framework that the project uses."""
    return [module for each in _FRAMEWORKS if (module := sys.modules.get(f"{each}.{name}"))]
