"""How the process of ``zzol_consumers`` ends."""

import os
import signal

import pytest
from sqlalchemy import create_engine

from tests.support.consumers import KEY, add_numbers, pending
from tests.support.databases import ON_ONE_DATABASE
from tests.support.waiting import wait_until
from zzol_relay import Relay, Stream, migrate
from zzol_relay.base.redis.keys import stream_keys

pytestmark = [pytest.mark.extended, ON_ONE_DATABASE]

CONSUMERS = """
import multiprocessing, time
from zzol_relay.django import task

def end_a_child():
    ours, theirs = multiprocessing.Pipe()
    fork = multiprocessing.get_context("fork").Process(target=lambda: (theirs.send(1), time.sleep(20)))
    fork.start()
    ours.recv()
    fork.terminate()
    fork.join()
    print("child", fork.exitcode)

@task("billing", stream="orders")
def bill(event):
    if event.key == "child":
        end_a_child()
    else:
        print("calling")
        time.sleep(600)

@task("mail", stream="mails", using="other")
def mail(event):
    print("calling")
    time.sleep(600)
"""

MANAGE = """
import os, sys
from tests.django.project import settings, shop

shop.__path__.append(os.environ["FOLDER"])
settings.DATABASES["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["FOLDER"] + "/other.db"}
usual = {"redis_url": os.environ["REDIS_URL"], "shutdown_timeout": float(os.environ["SHUTDOWN_TIMEOUT"])}
settings.ZZOL_RELAY = [
    {"database": "default", "streams": {"orders": {"groups": True}}, **usual},
    {"database": "other", "streams": {"mails": {"groups": True}}, "key_prefix": "other", **usual},
]
from django.core.management import execute_from_command_line
execute_from_command_line()
"""


@pytest.fixture
def start(project, run_child, django_env, tmp_path):
    (tmp_path / "consumers.py").write_text(CONSUMERS)
    migrate(f"sqlite:///{tmp_path}/other.db")

    def start(*arguments, shutdown_timeout="1"):
        env = {"FOLDER": str(tmp_path), "SHUTDOWN_TIMEOUT": shutdown_timeout, **django_env}
        return run_child(MANAGE, "zzol_consumers", *arguments, **env)

    return start


def test_hung_calls_do_not_delay_the_exit_and_cost_no_attempt(start, redis_client, redis_server, tmp_path):
    add_numbers(redis_client, "A", [1])
    engine = create_engine(f"sqlite:///{tmp_path}/other.db")
    other = Relay(engine, [Stream("mails", groups=True)], redis_url=redis_server.url, key_prefix="other")
    with other, other.begin(engine) as connection:
        other.record(connection, "mails:A", "due")
    engine.dispose()
    # One after the other, the two relays would take longer to stop than the process has.
    worker = start(shutdown_timeout="4")
    worker.wait_for_line("calling", count=2)
    worker.kill(signal.SIGTERM)
    assert worker.wait(15) == 1
    for name, key in (("billing", KEY), ("mail", *stream_keys("other", "mails", 1))):
        assert [one["times_delivered"] for one in pending(redis_client, name, key)] == [0]
        assert redis_client.exists(f"{key}:group:{name}:turn")


def test_a_task_can_terminate_its_forked_child(start, redis_client):
    add_numbers(redis_client, "child", [1])
    worker = start("billing")
    worker.wait_for_line("child")
    assert "child -15" in worker.lines


def test_a_stuck_call_ends_the_worker_with_an_error_and_uses_an_attempt(start, redis_client, tmp_path):
    impatient = "import zzol_relay.consumers.tasks.overdue as overdue; overdue._MIN_GRACE_SECONDS = 0"
    (tmp_path / "consumers.py").write_text(CONSUMERS.replace('"orders"', '"orders", timeout=0.2') + impatient)
    add_numbers(redis_client, "A", [1])
    worker = start("billing", shutdown_timeout="2")
    assert worker.wait(60) == 1
    assert "a call of task billing has run for" in worker.errors
    assert [one["times_delivered"] for one in pending(redis_client)] == [1]
    assert redis_client.exists(f"{KEY}:group:billing:turn")


def test_a_reload_waits_for_the_running_call_and_survives_a_syntax_error(
    project, run_child, django_env, redis_client, tmp_path
):
    source = tmp_path / "consumers.py"
    program = """
import os, time
from zzol_relay.django import task

@task("billing", stream="orders")
def bill(event):
    print("calling", "VERSION", event.data)
    while event.data == 1 and not os.path.exists(os.environ["FOLDER"] + "/go"):
        time.sleep(0.01)
"""

    def edit(text, until):
        """Keep saving the file, because the reloader may not have noted its time yet."""
        source.write_text(text)
        wait_until(lambda: until() or source.touch(), 60)

    source.write_text(program.replace("VERSION", "old"))
    (tmp_path / "manage.py").write_text(MANAGE)
    migrate(f"sqlite:///{tmp_path}/other.db")
    add_numbers(redis_client, "A", [1, 2])
    env = {"FOLDER": str(tmp_path), "SHUTDOWN_TIMEOUT": "30", "PYTHONUNBUFFERED": "1", **django_env}
    worker = run_child(tmp_path / "manage.py", "zzol_consumers", "--reload", **env)
    try:
        worker.wait_for_line("calling")
        edit("def broken(:", until=lambda: "has changed" in worker.errors)
        # Without a graceful stop, the call would be repeated.
        (tmp_path / "go").touch()
        wait_until(lambda: "has failed" in worker.errors, 60)
        assert "SyntaxError" in worker.errors
        edit(program.replace("VERSION", "new"), until=lambda: len(worker.lines) == 2)
    finally:
        (tmp_path / "go").touch()
        worker.kill(signal.SIGTERM)
    assert worker.wait(60) == 0
    assert worker.lines == ["calling old 1", "calling new 2"]


@pytest.fixture
def start_reloading(project, run_child, django_env, tmp_path):
    """``start_reloading(consumers)`` returns the parent process, and the ID of its first child."""
    (tmp_path / "manage.py").write_text(MANAGE)
    migrate(f"sqlite:///{tmp_path}/other.db")
    env = {"FOLDER": str(tmp_path), "SHUTDOWN_TIMEOUT": "1", "PYTHONUNBUFFERED": "1", **django_env}
    parents = []

    def start(consumers):
        (tmp_path / "consumers.py").write_text(f"import os; print('loaded', os.getpid())\n{consumers}")
        parents.append(run_child(tmp_path / "manage.py", "zzol_consumers", "billing", "--reload", **env))
        return parents[-1], int(parents[-1].wait_for_line("loaded", 60).split()[1])

    yield start
    for parent in parents:
        parent.kill(signal.SIGTERM)
        parent.wait(60)


@pytest.mark.release
@pytest.mark.parametrize("to_both", [False, True], ids=["kill", "Ctrl-C"])
def test_sigint_stops_a_reloading_worker_gracefully(start_reloading, redis_client, to_both):
    add_numbers(redis_client, "A", [1])
    parent, child = start_reloading(CONSUMERS.replace("time.sleep(600)", "time.sleep(0.5); print('done')"))
    parent.wait_for_line("calling", 60)
    if to_both:
        os.kill(child, signal.SIGINT)
    parent.kill(signal.SIGINT)
    assert (parent.wait(15), parent.lines[-1]) == (0, "done")


@pytest.mark.release
def test_a_reload_follows_a_forced_exit(start_reloading, redis_client, tmp_path):
    impatient = "import zzol_relay.consumers.tasks.overdue as overdue; overdue._MIN_GRACE_SECONDS = 0"
    add_numbers(redis_client, "A", [1])
    parent, _ = start_reloading(CONSUMERS.replace('"orders"', '"orders", timeout=0.2') + impatient)
    wait_until(lambda: "has failed" in parent.errors.partition("could not stop in time")[2], 60)
    wait_until(lambda: str(parent.lines).count("loaded") > 1 or (tmp_path / "consumers.py").touch(), 15)
