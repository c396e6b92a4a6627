"""The finding about handlers that have been running for a long time."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from zzol_relay.base.deployment.sql.heartbeat import SlowCalls, Suspicion
from zzol_relay.base.deployment.sql.instances import Instance
from zzol_relay.operations.formatting import format_duration

_ADVICE = (
    "Later events in the same channel are waiting. Once a process has as many slow calls as consumer_concurrency"
    " allows, it handles no other events for this consumer. Add a timeout to the slow operation, or declare an async"
    " def handler with timeout=. To end the call now, restart the process, and the event will be retried."
)


def slow_handlers(running: Iterable[Instance]) -> Iterator[Suspicion]:
    """Yield one warning per consumer, describing its oldest slow call and counting slow calls across all processes."""
    by_consumer: dict[str, list[tuple[SlowCalls, str]]] = {}
    for instance in running:
        for consumer, calls in instance.heartbeat.slow.items():
            by_consumer.setdefault(consumer, []).append((calls, instance.name))
    for consumer, reports in sorted(by_consumer.items()):
        oldest, process = max(reports, key=lambda report: report[0].seconds)
        count = sum(calls.count for calls, _ in reports)
        problem = (
            f"The handler of consumer {consumer} has been running for {format_duration(oldest.seconds)} on event"
            f" {oldest.event_id} in process {process}."
        )
        if oldest.location:
            problem += f" It is currently at {oldest.location}."
        if count > 1:
            problem += f" This is the oldest of {count} slow calls."
        yield Suspicion(f"slow-handler:{consumer}", problem, _ADVICE)
