"""The benchmarks run, and print their result in the documented form. Their figures are not tested."""

import importlib.util
import json
import timeit
from typing import Any

import pytest
import redis
from typer.testing import CliRunner

from loadtest.bench import BENCHMARKS
from loadtest.bench.benchmark import Aim
from loadtest.cli import app
from loadtest.harness.servers import Services

pytestmark = [pytest.mark.load, pytest.mark.release]

CHECK_A_PROMISE = ("adapters", "repair", "taps", "whole_way")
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
        for name, baseline in (("websockets", "floor"), ("uvicorn", "websockets"), ("many_rooms", "websockets"))
    ],
    "cards": [
        (f"relay.{step}.{figure}_to_floor", f"relay.{step}.{figure}{unit}", f"floor.{step}.{figure}{unit}")
        for step in ("move", "join")
        for figure, unit in (("cpu", "_ms"), ("statements", ""), ("p50", "_ms"))
    ],
    "consume": [
        (f"{kind}_{load}.delay_to_floor", f"{kind}_{load}.delay_ms", f"{kind}_{load}.floor_delay_ms")
        for kind in ("def", "async", "django")
        for load in ("linger", "recording")
    ],
    "whole_way": [
        (
            "relay_no_consumer.cpu_to_floor",
            "relay_no_consumer.cpu_ms_per_event.all",
            "floor_no_consumer.cpu_ms_per_event.all",
        ),
        ("relay.client_p50_to_floor", "relay.client_p50_ms", "floor.client_p50_ms"),
        ("linger.consumer_p50_to_floor", "linger.consumer_p50_ms", "floor.consumer_p50_ms"),
        ("full_relay.rate_to_floor", "full_relay.per_s", "full_floor.per_s"),
        ("full_relay_no_consumer.rate_to_floor", "full_relay_no_consumer.per_s", "full_floor_no_consumer.per_s"),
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
    # The game's only aim is a ratio to another commit.
    baseline = ("--baseline", "HEAD") if name == "game" else ()
    (line,) = bench(name, "--quick", "--json", *baseline)
    report: dict[str, Any] = json.loads(line)
    assert (report["bench"], report["quick"]) == (name, True)
    assert report["aims"]
    if name in CHECK_A_PROMISE:
        assert any(aim["bound"] == 0 for aim in report["aims"].values())
    for key, aim in report["aims"].items():
        assert at(report, key) >= 0
        # Such as lost events. Other aims mean nothing in a quick run.
        assert aim["met"] or aim["bound"] > 0, key
    assert set(report["variants"]) == installed_variants(name)
    for keys in RATIOS.get(name, ()):
        ratio, figure, floor = (at(report["variants"], key) for key in keys)
        assert ratio == pytest.approx(figure / floor, rel=0.01, abs=0.001), keys
    for figures in report["variants"].values():
        assert figures.pop("what")
        assert figures
    assert report["settings"]["processor"]
    assert report["settings"]["innodb_flush_log_at_trx_commit"] == 1
    assert report["versions"].keys() >= {"zzol_relay", "python", "database", "redis-server", "SQLAlchemy", "PyMySQL"}


@pytest.mark.parametrize(
    ("aim", "full", "quick"),
    [
        (Aim(1.5, "at most", 2.0), "ok", "not judged"),
        (Aim(0.5, "at least", 0.6), "REGRESSION", "not judged"),
        (Aim(1, "at most", 0), "REGRESSION", "REGRESSION"),
    ],
)
def test_a_quick_run_judges_only_promises(aim, full, quick):
    assert (aim.verdict(quick=False), aim.verdict(quick=True)) == (full, quick)


def test_a_delay_lies_before_both_servers():
    (line,) = bench("drain", "--quick", "--json", "--delay-ms", "2")
    assert json.loads(line)["settings"]["round_trip_ms"] >= 4
    with Services("mariadb", delay=0.05) as services, redis.Redis.from_url(services.redis_url) as client:
        client.ping()
        assert timeit.timeit(client.ping, number=1) >= 0.1


def test_too_few_events_are_refused():
    ran = CliRunner().invoke(app, ["bench", "memory", "--events", "5"])
    assert (ran.exit_code, "at least 1000" in ran.stderr) == (2, True)
