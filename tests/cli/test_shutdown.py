"""A worker command's process always ends, but a program that has called the command goes on."""

import pytest

pytestmark = pytest.mark.extended

PROGRAM = """
import os, signal, sys, threading, time
from zzol_relay.cli.shutdown import run_until_stopped

def fail():
    raise OSError("no tables")

if sys.argv[1] == "command":
    # The application's module has started this thread, which Python would wait for.
    threading.Thread(target=threading.Event().wait).start()
    run_until_stopped([], fail, lambda: None, stop_within=0.1)
else:
    run_until_stopped([], lambda: os.kill(os.getpid(), signal.SIGTERM), lambda: None, stop_within=1.0, is_program=False)
    time.sleep(1.5)
"""


@pytest.mark.parametrize(("role", "code"), [("command", 1), ("caller", 0)])
def test_only_a_commands_own_process_is_ended(role, code, run_child):
    assert run_child(PROGRAM, role).wait() == code


FREEZING = """
import gc, os, signal, sys
from zzol_relay.cli.shutdown import run_until_stopped

before = gc.get_freeze_count()
gc.set_threshold(int(sys.argv[2]))
run_until_stopped([], lambda: os.kill(os.getpid(), signal.SIGTERM), lambda: None, stop_within=60,
                  is_program=sys.argv[1] == "command")
assert (gc.get_freeze_count() > before) == (sys.argv[1] == "command")
assert gc.get_threshold()[0] == int(sys.argv[3])
"""


@pytest.mark.parametrize(
    ("role", "threshold", "tuned"), [("command", "700", "10000"), ("command", "0", "0"), ("caller", "700", "700")]
)
def test_only_a_commands_own_process_tunes_the_garbage_collector(role, threshold, tuned, run_child):
    assert run_child(FREEZING, role, threshold, tuned).wait() == 0
