"""Measure end-to-end throughput from commit to cleanup, and find the stage that saturates first.

1. ``end_to_end_processes``: the applications, the consumer and the worker.
2. ``end_to_end_deployment``: runs them together with a hub and its clients, and watches the backlog of each stage.
3. ``end_to_end_rule``: decides whether a rate is sustained, and which one to try next.
4. ``end_to_end_baseline``: the baseline, a minimal system with the same stages.
5. ``end_to_end_comparison``: compares latency and CPU time with that baseline, with and without a consumer.
6. ``end_to_end_full_load``: compares throughput in the same way.

To keep runs short, rows expire after a few seconds and cleanup runs every second, with the default ``cleanup_batch``
and ``cleanup_share``. Keeping up here is equivalent to a daily cleanup deleting a day's rows within a day. However, a
daily cleanup does all its work in one stretch, which slows the other stages more. The ``night`` variant measures that
effect.

``gives_way_first`` names the first stage to fall behind: ``commit``, ``publish``, ``client``, ``consumer`` or
``cleanup``. To try other settings, use ``ZZOL_`` environment variables such as ``ZZOL_CLEANUP_SHARE``.
"""

from __future__ import annotations

from loadtest.bench import binary_log, end_to_end_comparison, end_to_end_full_load
from loadtest.bench.benchmark import Benchmark, Options, Results, Target
from loadtest.bench.end_to_end_deployment import WARM_UP, Deployment
from loadtest.bench.end_to_end_processes import APPLICATIONS, DATA_BYTES, RETENTION, ROOMS, THREADS
from loadtest.bench.end_to_end_rule import TOLERANCE, Limit, Trial, find_limit
from loadtest.harness.servers import Services
from zzol_relay import Settings

__all__ = ["BENCHMARK"]

_QUICK_RATE = 40.0
_NIGHT_BACKLOG_SECONDS = 30
"""The ``night`` variant deletes this many seconds' worth of events at the highest sustained rate."""
_OUTBOX = "zzol_outbox_event"
_INBOX = "zzol_inbox_event"


def _run(services: Services, options: Options) -> Results:
    seconds = options.seconds or options.choose(0.5, 8.0)
    warm_up = options.choose(0.0, WARM_UP)
    comparison = end_to_end_comparison.measure(services, options, seconds / 2)
    full_load = end_to_end_full_load.measure(services, options, seconds / 2)
    with Deployment(services) as deployment:
        plain = _plain(services, deployment, seconds / 3)
        guess = deployment.guess_rate(seconds / 3)
        if options.quick:
            only = deployment.try_rate(_QUICK_RATE, seconds, warm_up)
            limit = Limit(held=only, failed=only)
        else:
            limit = find_limit(lambda rate: deployment.try_rate(rate, seconds), guess)
        # A rate counts as sustained within a tolerance, so the actual rate may be slightly below the planned one.
        highest = min(limit.held.rate, limit.held.figures["per_s"])
        half_rate = limit.held.rate / 2

        deployment.wait_until_empty()
        file = binary_log.rotate_binlog(services.engine)
        events_before = deployment.events
        half = deployment.try_rate(half_rate, seconds, warm_up)
        deployment.wait_until_empty()
        logged = binary_log.bytes_by_table(services.engine, file, [_OUTBOX, _INBOX])
        events = deployment.events - events_before

        night = deployment.night(half_rate, round(limit.held.rate * _NIGHT_BACKLOG_SECONDS))
        lost_or_doubled = deployment.lost_or_doubled() + comparison.figures["lost_or_doubled"]
        lost_or_doubled += full_load.figures["lost_or_doubled"]

    # Subtract the row that the application and the handler would each write even without the relay.
    outbox_bytes = logged[_OUTBOX] / events - plain["binlog_bytes"]
    consumer_bytes = logged[_INBOX] / events - plain["binlog_bytes"]
    targets = {
        "ratio_to_plain": Target(highest / plain["per_s"], "at least", 0.04),
        "night_cleanup_ratio": Target(night["cleaned_events_per_s"] / limit.held.rate, "at least", 2.0),
        "binlog_bytes": Target(outbox_bytes + consumer_bytes, "at most", 5600),
        "lost_or_doubled": Target(lost_or_doubled, "at most", 0),
        **comparison.targets,
        **full_load.targets,
    }
    names = {}
    if not options.quick:
        names["gives_way_first"] = limit.failed.weakest
        targets["cleanup_gives_way_first"] = Target(limit.failed.weakest == "cleanup", "at most", 0)
    settings = Settings.load()
    return Results(
        settings={
            "seconds": seconds,
            "producer_threads": APPLICATIONS * THREADS,
            "channels": ROOMS,
            "data_bytes": DATA_BYTES,
            "retention": RETENTION,
            "tolerance": TOLERANCE,
            "cleanup_batch": settings.cleanup_batch,
            "cleanup_share": settings.cleanup_share,
            "comparison": comparison.settings,
            "full_load": full_load.settings,
        },
        variants={
            "plain": plain,
            "highest": _figures(limit.held),
            "too_high": _figures(limit.failed),
            "half": _figures(half) | {"binlog_outbox_bytes": outbox_bytes, "binlog_consumer_bytes": consumer_bytes},
            "night": night,
            **comparison.variants,
            **full_load.variants,
        },
        targets=targets,
        figures={"per_s": highest},
        names=names,
    )


def _plain(services: Services, deployment: Deployment, seconds: float) -> dict[str, float]:
    file = binary_log.rotate_binlog(services.engine)
    commits, seconds = deployment.commit_plainly(seconds)
    logged = binary_log.bytes_by_table(services.engine, file, ["bench_order"])
    return {"per_s": commits / seconds, "binlog_bytes": logged["bench_order"] / max(1, commits)}


def _figures(trial: Trial) -> dict[str, float]:
    growth = {f"growth_percent.{stage}": 100 * share for stage, share in trial.growth.items()}
    return {"planned_per_s": trial.rate, **trial.figures, **growth}


BENCHMARK = Benchmark(
    "end_to_end",
    "the highest rate from the commit to the cleanup, and the stage that gives way first",
    _run,
    {
        "plain": "commits without events",
        "highest": "no backlog grows",
        "too_high": "a backlog grows",
        "half": "half the highest rate",
        "night": "the same beside a long cleanup",
        **end_to_end_comparison.VARIANTS,
        **end_to_end_full_load.VARIANTS,
    },
    database_options=("log-bin=binlog", "sync-binlog=1", "binlog-format=ROW"),
    second_table=tuple(end_to_end_comparison.VARIANTS),
    groups=(tuple(end_to_end_full_load.VARIANTS),),
)
