"""A forked child reports only its own metrics."""

import pytest

SCRIPT = """
    import os, signal
    from prometheus_client import CollectorRegistry
    from zzol_relay import Relay, Stream, telemetry
    from zzol_relay.metrics import Metrics

    relay = Relay("sqlite:///unused.db", [Stream(name="room")])
    metrics = Metrics(CollectorRegistry())
    value = metrics.registry.get_sample_value

    def in_child(work):
        pid = os.fork()
        if pid == 0:
            signal.alarm(20)
            try:
                print("child", *work(), flush=True)
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
"""


@pytest.mark.extended
def test_a_child_starts_with_empty_callback_durations(run_child):
    child = run_child(SCRIPT + """
    hub = relay.hub("room", tokens=None, anonymous=True, render=lambda entry: entry.data)
    durations = relay._process.realtime.callback_durations["render"]
    durations.add(1.0)

    def work():
        # The hub's wrapper keeps the histogram from before the fork.
        durations.add(0.25)
        counts, total = relay._process.realtime.callback_durations["render"].snapshot()
        return sum(counts), total

    with durations._lock:
        in_child(work)
    print("parent", durations.sum, flush=True)
    """)  # fmt: skip
    assert child.output() == ["child 1 0.25", "parent 1.0"]


def test_a_child_inherits_neither_counts_nor_an_open_circuit(run_child):
    child = run_child(SCRIPT + """
    metrics(telemetry.CircuitChanged(True, "refused"))
    metrics(telemetry.Recovered(3))

    def work():
        metrics(telemetry.Recovered(1))
        return value("zzol_circuit_open"), value("zzol_outbox_recovered_total")

    in_child(work)
    print("parent", *work(), flush=True)
    """)  # fmt: skip
    assert child.output() == ["child 0.0 1.0", "parent 1.0 4.0"]
