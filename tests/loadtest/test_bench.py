"""The benchmarks run, and print their result in the documented form. Their figures are not tested."""

import importlib.util
import json
import timeit
from typing import Any

import pytest
import redis
from typer.testing import CliRunner

from loadtest.bench import BENCHMARKS
from loadtest.bench.benchmark import Target
from loadtest.cli import app
from loadtest.harness.servers import Services

pytestmark = [pytest.mark.load, pytest.mark.release]

CHECK_A_PROMISE = ("adapters", "repair", "taps", "end_to_end")
OPTIONAL = {"mysqldb": "MySQLdb", "django": "django", "asyncmy": "asyncmy", "aiomysql": "aiomysql"}
"""A variant with one of these words in its name is left out if that module is not installed."""
RATIOS = {
    "adapters": [
        (f"{case}_{ours}.to_baseline.{ratio}", f"{case}_{ours}.{figure}", f"{case}_{baseline}.{figure}")
        for case, ours, baseline in (
            ("direct", "layer", "core"),
            ("peak_delayed", "grouped", "core"),
            ("group_2000", "layer", "pubsub"),
            ("emit_delayed", "keyed", "queue"),
        )
        for ratio, figure in (("rate", "per_s"), ("p50", "p50_ms"), ("cpu", "cpu_us.all"))
    ],
    "arena": [
        (f"{name}.cpu_to_{baseline}", f"{name}.cpu_us_per_tick", f"{baseline}.cpu_us_per_tick")
        for name, baseline in (("websockets", "baseline"), ("uvicorn", "websockets"), ("many_rooms", "websockets"))
    ],
    "cards": [
        (f"relay.{step}.{figure}_to_baseline", f"relay.{step}.{figure}{unit}", f"baseline.{step}.{figure}{unit}")
        for step in ("move", "join")
        for figure, unit in (("cpu", "_ms"), ("statements", ""), ("p50", "_ms"))
    ],
    "consume": [
        (f"{kind}_{load}.delay_to_baseline", f"{kind}_{load}.delay_ms", f"{kind}_{load}.baseline_delay_ms")
        for kind in ("def", "async", "django")
        for load in ("linger", "recording")
    ],
    "jobs": [
        ("relay.cpu_to_celery", "relay.cpu_ms", "celery.cpu_ms"),
        ("relay.p50_to_celery", "relay.p50_ms", "celery.p50_ms"),
    ],
    "end_to_end": [
        (
            "relay_no_consumer.cpu_to_baseline",
            "relay_no_consumer.cpu_ms_per_event.all",
            "baseline_no_consumer.cpu_ms_per_event.all",
        ),
        ("relay.client_p50_to_baseline", "relay.client_p50_ms", "baseline.client_p50_ms"),
        ("linger.consumer_p50_to_baseline", "linger.consumer_p50_ms", "baseline.consumer_p50_ms"),
        ("full_relay.rate_to_baseline", "full_relay.per_s", "full_baseline.per_s"),
        ("full_relay_no_consumer.rate_to_baseline", "full_relay_no_consumer.per_s", "full_baseline_no_consumer.per_s"),
    ],
}
"""A ratio, its figure and its baseline. A quick run has one round, so the ratio is the quotient of the two."""


def bench(*arguments: str) -> list[str]:
    """The lines that ``python -m loadtest bench`` prints."""
    return CliRunner().invoke(app, ["bench", *arguments], catch_exceptions=False).stdout.splitlines()


def at(report: dict[str, Any], key: str) -> Any:
    """The value of a key such as ``paced.p99_ms``."""
    for name in key.split("."):
        report = report[name]
    return report


def installed_variants(name: str) -> set[str]:
    missing = {word for word, module in OPTIONAL.items() if importlib.util.find_spec(module) is None}
    return {variant for variant in BENCHMARKS[name].variants if missing.isdisjoint(variant.split("_"))}


def test_list_names_every_benchmark():
    assert [line.split()[0] for line in bench("--list")] == list(BENCHMARKS)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", sorted(BENCHMARKS))
def test_benchmark_reports_in_json(name):
    # The game's only target is a ratio to another commit.
    options = ("--baseline", "HEAD") if name == "game" else ()
    (line,) = bench(name, "--quick", "--json", *options)
    report: dict[str, Any] = json.loads(line)
    assert (report["bench"], report["quick"]) == (name, True)
    assert report["targets"]
    if name in CHECK_A_PROMISE:
        assert any(target["bound"] == 0 for target in report["targets"].values())
    for key, target in report["targets"].items():
        assert at(report, key) >= 0
        # Such as lost events. Other targets mean nothing in a quick run.
        assert target["met"] or target["bound"] > 0, key
    assert set(report["variants"]) == installed_variants(name)
    for keys in RATIOS.get(name, ()):
        ratio, figure, baseline = (at(report["variants"], key) for key in keys)
        assert ratio == pytest.approx(figure / baseline, rel=0.01, abs=0.001), keys
    for figures in report["variants"].values():
        assert figures.pop("what")
        assert figures
    assert report["settings"]["processor"]
    assert report["settings"]["innodb_flush_log_at_trx_commit"] == 1
    assert report["versions"].keys() >= {"zzol_relay", "python", "database", "redis-server", "SQLAlchemy", "PyMySQL"}


@pytest.mark.parametrize(
    ("target", "full", "quick"),
    [
        (Target(1.5, "at most", 2.0), "ok", "not judged"),
        (Target(0.5, "at least", 0.6), "REGRESSION", "not judged"),
        (Target(1, "at most", 0), "REGRESSION", "REGRESSION"),
    ],
)
def test_a_quick_run_judges_only_promises(target, full, quick):
    assert (target.verdict(quick=False), target.verdict(quick=True)) == (full, quick)


def test_a_delay_lies_before_both_servers():
    (line,) = bench("drain", "--quick", "--json", "--delay-ms", "2")
    assert json.loads(line)["settings"]["round_trip_ms"] >= 4
    with Services("mariadb", delay=0.05) as services, redis.Redis.from_url(services.redis_url) as client:
        client.ping()
        assert timeit.timeit(client.ping, number=1) >= 0.1


def test_too_few_events_are_refused():
    ran = CliRunner().invoke(app, ["bench", "memory", "--events", "5"])
    assert (ran.exit_code, "at least 1000" in ran.stderr) == (2, True)
