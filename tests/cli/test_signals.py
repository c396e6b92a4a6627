"""A forwarded SIGTERM is the same signal, a deliberate one ends a command at once, and PID 1 misses neither."""

import os
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.cli import WORKER
from tests.support.processes import python_path
from tests.support.requirements import skip_or_fail
from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay import migrate
from zzol_relay.loadtest import runner

pytestmark = pytest.mark.release

# Sends itself the signals 20 ms apart, once it runs. Its stop lasts until the file GO exists.
SIGNALLED = """
import asyncio, os, signal, sys, threading, time
from zzol_relay import Relay
os.dup2(1, 2)
command, *names = sys.argv[1:]

def send():
    for name in names:
        os.kill(os.getpid(), signal.Signals[name])
        time.sleep(0.02)

sender = threading.Thread(target=send)

def stop(*_):
    sender.join()
    print("in the stop")
    while not os.path.exists(os.environ["GO"]):
        time.sleep(0.01)

if command == "serve":
    from zzol_relay.server import run

    async def serve():
        stopping = run._stop_on_signal()
        sender.start()
        if "STALL" in os.environ:
            await asyncio.sleep(0.01)
            time.sleep(0.3)
        await stopping.wait()
        await asyncio.to_thread(stop)

    run.uvloop.run(serve())
else:
    from zzol_relay.app.internals import process_of
    relay = Relay(os.environ["ZZOL_DATABASE_URL"], [])
    type(process_of(relay)).start = lambda *_, **__: sender.start()
    if command == "django":
        from zzol_relay.django.management import running
        running.stop_relays = stop
        running.run_until_stopped([relay], lambda: running._start([relay]), lambda: running._stop([relay]))
    else:
        from zzol_relay.cli import main
        Relay.stop = stop
        sys.argv[1:] = ["worker"]
        main()
"""
COMMANDS = ["worker", "serve", "django"]


@pytest.fixture
def env(cli_env, sqlite_url, tmp_path):
    migrate(sqlite_url)
    return {**cli_env, "GO": str(tmp_path / "go")}


@pytest.mark.timed
@pytest.mark.parametrize(("command", "more"), [*((each, {}) for each in COMMANDS), ("serve", {"STALL": "1"})])
def test_a_forwarded_sigterm_does_not_cut_the_stop_short(command, more, env, run_child):
    Path(env["GO"]).touch()
    assert "in the stop" in run_child(SIGNALLED, command, "SIGTERM", "SIGTERM", **env, **more).output()


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_during_the_stop_ends_the_command(command, number, env, run_child):
    child = run_child(SIGNALLED, command, number.name, **env)
    child.wait_for_line("in the stop")
    child.kill(number)
    assert child.wait(MAX_WAIT) == (1 if command == "serve" else -number)
    assert command != "serve" or not any("shutdown timed out" in line for line in child.lines)


@pytest.mark.timed
def test_a_load_test_takes_a_forwarded_sigterm_for_the_first():
    def is_aborted_by(number):
        try:
            signal.raise_signal(number)
        except KeyboardInterrupt:
            return True
        return False

    with runner._interruption(threading.Event()):
        assert [is_aborted_by(each) for each in (signal.SIGTERM, signal.SIGTERM, signal.SIGINT)] == [False, False, True]
        wait_until(lambda: is_aborted_by(signal.SIGTERM))


def test_the_dashboard_stops_on_a_sigterm_just_before_uvicorn_runs(env, run_child):
    early = """
    import signal, uvicorn
    run = uvicorn.Server.run
    uvicorn.Server.run = lambda *args, **kwargs: (signal.raise_signal(signal.SIGTERM), run(*args, **kwargs))
    """
    assert run_child(early + WORKER, "dashboard", "--no-auth", "--port", "0", **env).wait(MAX_WAIT) == 0


@pytest.fixture
def as_pid_1(tmp_path):
    """Runs Python as PID 1, and returns its exit code. Modules in ``tmp_path`` replace the installed ones."""
    unshare = ["unshare", "--map-root-user", "--pid", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"], check=False).returncode:
        skip_or_fail("this needs unshare (Debian: util-linux), and the right to create user and PID namespaces")

    def run(*arguments):
        env = {**os.environ, "PYTHONPATH": f"{tmp_path}{os.pathsep}{python_path()}"}
        argv = [*unshare, sys.executable, *arguments]
        return subprocess.run(argv, cwd=tmp_path, env=env, timeout=MAX_WAIT, check=False).returncode

    return run


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("./zzol-relay --log-json worker", 143),
        ("-m zzol_relay serve", 143),
        ("-u -m zzol_relay.cli dashboard --port 0", 143),
        ("manage.py zzol_consumers", 143),
        ("./zzol-relay migrate", 0),
        ("celery worker", 0),
    ],
)
def test_as_pid_1_a_sigterm_during_the_imports_ends_only_our_long_running_commands(command, code, as_pid_1, tmp_path):
    (tmp_path / "sqlalchemy.py").write_text("import os, signal; signal.raise_signal(signal.SIGTERM); os._exit(0)")
    for name in ("zzol-relay", "manage.py", "celery"):
        (tmp_path / name).write_text("import zzol_relay")
    assert as_pid_1(*command.split()) == code


def test_as_pid_1_a_second_sigterm_ends_the_worker(as_pid_1, env, monkeypatch):
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    Path(env["GO"]).touch()
    script = SIGNALLED.replace('print("in the stop")', "signal.raise_signal(signal.SIGTERM)")
    assert as_pid_1("-c", script, "worker", "SIGTERM") == 143
