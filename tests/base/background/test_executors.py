"""An executor runs exactly the calls that it accepts, on no more threads than it needs."""

import threading
from concurrent.futures import wait

import pytest

from tests.support.waiting import MAX_WAIT, wait_until
from zzol_relay.base.background.executors import ResilientExecutor

pytestmark = pytest.mark.quick


def refuse_threads(monkeypatch):
    def start(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", start)


def test_a_call_that_is_refused_never_runs(monkeypatch):
    calls = []
    with ResilientExecutor("test") as executor:
        with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="can't start"):
            refuse_threads(patch)
            executor.submit(calls.append, "refused")
        executor.submit(calls.append, "accepted")
    assert calls == ["accepted"]


def test_without_new_threads_a_call_waits_for_a_running_one(monkeypatch):
    gate = threading.Event()
    with ResilientExecutor("test", 5) as executor:
        executor.submit(gate.wait, MAX_WAIT)
        try:
            refuse_threads(monkeypatch)
            second = executor.submit(int, "7")
        finally:
            gate.set()
    assert second.result() == 7


def test_the_threads_of_a_burst_end_while_single_calls_continue(monkeypatch):
    monkeypatch.setattr("zzol_relay.base.background.executors._KEEP_THREADS_SECONDS", 0.3)
    together = threading.Barrier(5)

    def meet():
        together.wait(MAX_WAIT)
        return threading.current_thread()

    with ResilientExecutor("test", 5) as executor:
        threads = [call.result() for call in wait([executor.submit(meet) for _ in range(5)]).done]

        def alive_after_a_call():
            executor.submit(int).result()
            return sum(thread.is_alive() for thread in threads)

        wait_until(lambda: alive_after_a_call() <= 1)
        wait_until(lambda: not any(thread.is_alive() for thread in threads))
        assert executor.submit(int, "7").result() == 7


def test_a_shutdown_cancels_the_waiting_calls_and_refuses_new_ones():
    runs, gate = threading.Event(), threading.Event()
    executor = ResilientExecutor("test")
    running = executor.submit(lambda: (runs.set(), gate.wait(MAX_WAIT))[1])
    waiting = executor.submit(int)
    assert runs.wait(MAX_WAIT)
    executor.shutdown(wait=False, cancel_futures=True)
    gate.set()
    assert (running.result(MAX_WAIT), waiting.cancelled()) == (True, True)
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(int)


@pytest.mark.extended
def test_idle_threads_do_not_delay_the_exit(run_child):
    script = """
        from zzol_relay.base.background import executors

        executors._KEEP_THREADS_SECONDS = 600
        print(executors.ResilientExecutor("test").submit(int).result())
    """
    assert run_child(script).output(30) == ["0"]
