"""The backend for ``django.tasks``, with the real worker."""

import json
import sys
from datetime import timedelta
from importlib import import_module

import pytest
from django.conf import settings
from django.db import transaction
from django.test import override_settings
from django.utils import timezone

from tests.django.consumer_setup import OUTBOX, _quick, names  # noqa: F401
from tests.django.job_setup import FRAMEWORK, require_tasks
from tests.django.project.settings import database
from tests.support.databases import ON_ONE_DATABASE
from tests.support.outbox import column, execute
from tests.support.waiting import wait_until
from zzol_relay import ConfigurationError, DeadLetterFilter, InvalidEventError, Stream
from zzol_relay.django import get_relay, record
from zzol_relay.django.config import configs
from zzol_relay.django.declarations import declare_queues, load_consumers
from zzol_relay.django.management.commands.zzol_consumers import Command

BACKEND = {"BACKEND": "zzol_relay.django.tasks.Backend"}
LETTERS = "SELECT CONCAT(event_type, ' ', last_error) FROM zzol_inbox_dead_letter ORDER BY event_type"
WAITING = "SELECT 1 FROM zzol_relay_failure WHERE next_at > last_at"
SHOP = "tests.django.project.shop.jobs"


@pytest.fixture
def use(project, configure, default_database):
    """``use(*outboxes, databases=…, **keys)`` sets the default entry of TASKS, and returns the jobs' module."""
    tasks = require_tasks()

    def forget_backends():
        # Only Django 6's own framework follows override_settings().
        vars(tasks.task_backends).pop("settings", None)
        tasks.task_backends.__init__()

    def use(*outboxes, databases=(), **keys):
        databases = {"default": default_database, **dict(databases)}
        configure(databases, *outboxes or [OUTBOX | {"worker": True}], TASKS={"default": BACKEND | keys})
        forget_backends()
        declare_queues()
        jobs = import_module(SHOP)
        jobs.calls.clear()
        return jobs

    yield use
    forget_backends()


@pytest.fixture
def signals():
    module, seen = import_module(f"{FRAMEWORK}.signals"), []

    def receive(signal, task_result, **others):
        seen.append(task_result)
        raise RuntimeError("a receiver's error doesn't fail the job")

    for signal in (module.task_enqueued, module.task_started, module.task_finished):
        signal.connect(receive)
    yield seen
    for signal in (module.task_enqueued, module.task_started, module.task_finished):
        signal.disconnect(receive)


def work():
    (relay,) = Command().make_relays(["default"], {"names": []})
    return relay.start()


def test_a_job_commits_with_the_block_or_alone(use, engine, signals):
    jobs = use()
    with transaction.atomic():
        jobs.plain.enqueue("undone")
        transaction.set_rollback(True)
    with transaction.atomic():
        with pytest.raises(TypeError):
            jobs.plain.enqueue(object())
        jobs.order.enqueue("async")
        assert column(engine, "SELECT id FROM zzol_outbox_event") == []
    jobs.waits.enqueue()
    jobs.plain.using(run_after=timezone.now() + timedelta(hours=1)).enqueue("later")
    result = jobs.plain.enqueue(1, [2], key="방")
    work()
    wait_until(lambda: len(column(engine, "SELECT 1 FROM zzol_inbox_event WHERE outcome = 'applied'")) == 2)
    assert (jobs.calls, names(engine)) == ([((1, [2]), {"key": "방"})], ["async"])
    ready, running, finished = [each for each in signals if each.id == result.id]
    assert [each.status for each in (ready, running, finished)] == ["READY", "RUNNING", "SUCCESSFUL"]
    assert (finished.enqueued_at, type(finished.return_value)) == (result.enqueued_at, object)
    assert column(engine, "SELECT channel FROM zzol_outbox_channel") == []
    execute(engine, "UPDATE zzol_outbox_scheduled SET due_at = UTC_TIMESTAMP(6) WHERE due_at IS NOT NULL")
    wait_until(lambda: (("later",), {}) in jobs.calls)
    with pytest.raises(NotImplementedError):
        result.refresh()


@ON_ONE_DATABASE
@pytest.mark.parametrize("attempts", [1, pytest.param(3, marks=pytest.mark.extended)])
def test_a_failed_job_is_a_dead_letter_with_its_name(use, engine, signals, caplog, attempts):
    jobs = use(OPTIONS={"default": {"max_attempts": attempts}} if attempts > 1 else {})
    result = jobs.broken.enqueue("tok_" + "4111")
    relay = work()
    wait_until(lambda: column(engine, LETTERS))
    assert column(engine, LETTERS) == [f"{SHOP}.broken KeyError: '<data>'"]
    assert jobs.calls == [(number + 1, result.id) for number in range(attempts)]
    assert [each.status for each in signals] == ["READY", *["RUNNING"] * attempts, "FAILED"]
    assert signals[-1].errors[0].exception_class is KeyError
    relay.consumer_dead_letters.replay(DeadLetterFilter())
    wait_until(lambda: [each.status for each in signals[attempts + 2 :]] == ["RUNNING", "FAILED"])
    assert "tok_4111" not in caplog.text


@ON_ONE_DATABASE
@pytest.mark.extended
def test_a_stored_name_runs_only_a_task_and_waits_an_hour_for_it(use, engine, tmp_path, monkeypatch):
    jobs = use()
    (tmp_path / "outsider.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)
    old = timezone.now() - timedelta(minutes=61)
    paths = ["outsider.run", f"{SHOP}.undecorated", "os.getpid", f"{SHOP}_new.job", ""]
    with transaction.atomic():
        for at in (old, timezone.now()):
            for path in paths:
                record("tasks.default", "t", {"task": path, "args": [], "kwargs": {}, "at": at.isoformat()}, at=old)
    jobs.보상.enqueue()
    work()
    wait_until(lambda: len(column(engine, WAITING)) == len(paths))
    wait_until(lambda: len(column(engine, LETTERS)) == len(paths) and jobs.calls)
    assert all("no such @task" in each for each in column(engine, LETTERS))
    assert (jobs.calls, "outsider" in sys.modules) == (["보상"], False)
    with pytest.raises(InvalidEventError, match="no worker could find"):
        jobs.task(jobs.undecorated).enqueue()


@ON_ONE_DATABASE
def test_where_a_queue_is(use, tmp_path):
    billing = {"billing": database(f"sqlite:///{tmp_path}/billing")}
    first = {"database": "billing", "key_prefix": "b", "streams": {"tasks.bills": {"keep": "3d"}}}
    listed = {"streams": [Stream("tasks.mail", retention="1h"), Stream("tasks.two", shards=2), "tasks.bare"]}
    options = {"mail": {"concurrency": 2, "rate": "5/s", "timeout": "1m"}}
    use(first, listed, databases=billing, QUEUES=["default", "bills", "mail", "two", "bare"], OPTIONS=options)
    found = {name: (alias, each.stream.shards) for name, (alias, each) in load_consumers().items()}
    assert found == {
        "tasks.default": ("default", 8),
        "tasks.bills": ("billing", 8),
        "tasks.mail": ("default", 8),
        "tasks.two": ("default", 2),
        "tasks.bare": ("default", 8),
    }
    _, mail = load_consumers()["tasks.mail"]
    assert (mail.concurrency, mail.rate, mail.max_attempts, mail.stream.retention) == (2, "5/s", 1, 3600)
    assert mail.target.timeout == 60
    use(first, databases=billing)
    assert list(load_consumers()) == ["tasks.default"]
    assert "tasks.default" in configs()["billing"].streams


@ON_ONE_DATABASE
def test_any_queue_name_and_no_other_setting(use, engine):
    use(QUEUES=[]).plain.using(queue_name="anything").enqueue(1)
    (payload,) = column(engine, "SELECT payload FROM zzol_outbox_event WHERE channel = 'tasks.default'")
    assert json.loads(payload)["args"] == [1]
    with override_settings():
        del settings.ZZOL_RELAY
        with override_settings(TASKS={"mail": BACKEND}):
            assert list(configs()["default"].streams) == ["tasks-mail.default"]


@ON_ONE_DATABASE
@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({"OPTIONS": {"max_attempts": 3}}, "maps a queue to its options"),
        ({"OPTIONS": {"mail": {}}}, "check 'mail'"),
        ({"OPTIONS": {"default": {"max_attempt": 3}}}, "did you mean"),
        ({"OPTIONS": {"default": {"max_attempts": None}}}, "whole number"),
        ({"OPTIONS": {"default": {"rate": "fast"}}}, "rate"),
        ({"QUEUES": "mail"}, "must be a list"),
        ({"QUEUES": ["a b"]}, "TASKS: a queue's name"),
    ],
)
def test_a_wrong_setting_is_refused(use, keys, problem):
    with pytest.raises(ConfigurationError, match=problem):
        use(**keys)


@pytest.mark.extended
def test_celery_can_import_the_module_without_a_framework(run_child):
    child = run_child("""
        import sys
        from django.conf import settings

        sys.modules.update({"django_tasks": None, "django.tasks": None})
        settings.configure()
        from zzol_relay.django.tasks import Backend

        try:
            Backend("default", {})
        except Exception as error:
            print("refused", error, flush=True)
    """)
    assert "django-tasks 0.12" in child.wait_for_line("refused", 60)


@ON_ONE_DATABASE
@pytest.mark.extended
def test_a_job_waits_for_a_module_that_fails_to_import(use, engine, tmp_path, monkeypatch):
    use()
    (tmp_path / "deployed.py").write_text("from os import not_there_yet")
    shop = import_module("tests.django.project.shop")
    monkeypatch.setattr(shop, "__path__", [*shop.__path__, str(tmp_path)])
    old = timezone.now() - timedelta(minutes=61)
    with transaction.atomic():
        for at in (old, timezone.now()):
            data = {"task": f"{shop.__name__}.deployed.job", "args": [], "kwargs": {}, "at": at.isoformat()}
            record("tasks.default", "t", data, at=old)
    work()
    wait_until(lambda: len(column(engine, WAITING)) == len(column(engine, LETTERS)) == 1)
    causes = "SELECT 1 FROM zzol_relay_failure WHERE INSTR(traceback, 'Caused by ImportError')"
    wait_until(lambda: len(column(engine, causes)) == 2)


@ON_ONE_DATABASE
@pytest.mark.parametrize("other", [["send_mail"], {"mail": "daily"}, {"default": {"BACKEND": "another.Backend"}}])
def test_a_setting_without_our_backend_is_ignored(project, other):
    relay = get_relay()
    with override_settings(TASKS=other):
        declare_queues()
        assert get_relay() is relay
    with override_settings(TASKS={"default": BACKEND}):
        assert "tasks.default" in configs()["default"].streams
    assert "tasks.default" not in configs()["default"].streams


@ON_ONE_DATABASE
@pytest.mark.extended
def test_a_stored_job_runs(use):
    """Never edit this sample: users' servers contain such data."""
    stored = """
        {"task":"tests.django.project.shop.jobs.plain","args":[1,[2]],"kwargs":{"key":"a"},
        "at":"2027-01-09T12:00:00+00:00"}
    """
    jobs = use()
    with transaction.atomic():
        record("tasks.default", "tests.django.project.shop.jobs.plain", json.loads(stored))
    work()
    wait_until(lambda: jobs.calls)
    assert jobs.calls == [((1, [2]), {"key": "a"})]
