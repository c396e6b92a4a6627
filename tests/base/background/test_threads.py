"""A call that may hang gets a thread of its own."""

import threading

import pytest

from tests.support.waiting import MAX_WAIT
from zzol_relay.base.background.threads import call_on_thread

pytestmark = pytest.mark.quick


def test_a_call_runs_to_its_end_on_a_named_daemon_thread():
    go_on = threading.Event()

    def work():
        go_on.wait(MAX_WAIT)
        return threading.current_thread()

    outcome = call_on_thread(work, name="slow")
    assert not outcome.cancel()
    go_on.set()
    thread = outcome.result(MAX_WAIT)
    assert (thread.name, thread.daemon) == ("slow", True)


def test_the_caller_gets_the_error_of_the_call():
    with pytest.raises(ZeroDivisionError):
        call_on_thread(lambda: 1 / 0, name="failing").result(MAX_WAIT)
