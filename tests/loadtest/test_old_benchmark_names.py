"""Scripts can still use the older names of benchmarks and JSON keys."""

import dataclasses
import json
from unittest import mock

import pytest
from typer.testing import CliRunner

from loadtest.bench import BENCHMARKS, command
from loadtest.bench.benchmark import Results, Target
from loadtest.cli import app

pytestmark = pytest.mark.load

RESULTS = Results(
    settings={},
    variants={"baseline": {"per_s": 4.0}, "relay": {"move.cpu_to_baseline": 2.0}},
    targets={"move.cpu_to_baseline": Target(2.0, "at most", 3.0)},
)
MET = {"bound": 3.0, "kind": "at most", "met": True}


@pytest.fixture
def bench(monkeypatch):
    """``bench(*arguments)`` returns the command's JSON reports. Each benchmark finds ``RESULTS``, without servers."""
    services = mock.MagicMock()
    services.return_value.__enter__.return_value = mock.Mock(settings=dict, versions=dict)
    monkeypatch.setattr(command, "Services", services)
    for name, benchmark in BENCHMARKS.items():
        fake = dataclasses.replace(benchmark, run=lambda *_: RESULTS, variants=dict.fromkeys(RESULTS.variants, "what"))
        monkeypatch.setitem(BENCHMARKS, name, fake)

    def run(*arguments):
        done = CliRunner().invoke(app, ["bench", *arguments, "--json"], catch_exceptions=False)
        return [json.loads(line) for line in done.stdout.splitlines()]

    return run


def test_whole_way_runs_the_end_to_end_benchmark(bench):
    (report,) = bench("end_to_end")
    assert report["bench"] == "end_to_end"
    assert bench("whole_way") == [report | {"bench": "whole_way"}]


@pytest.mark.parametrize("name", ["arena", "cards", "consume", "end_to_end", "taps"])
def test_the_json_has_the_old_keys_beside_the_new_ones(bench, name):
    (report,) = bench(name)
    assert report["targets"] == {"move.cpu_to_baseline": MET}
    assert report["aims"] == {"move.cpu_to_floor": MET}
    assert report["move"] == report["variants"]["relay"]["move"] == {"cpu_to_baseline": 2.0, "cpu_to_floor": 2.0}
    assert report["variants"]["floor"] == report["variants"]["baseline"] == {"what": "what", "per_s": 4.0}


@pytest.mark.parametrize("name", ["adapters", "game"])
def test_keys_without_an_older_spelling_appear_once(bench, name):
    (report,) = bench(name)
    assert report["aims"] == report["targets"] == {"move.cpu_to_baseline": MET}
    assert set(report["variants"]) == {"baseline", "relay"}


def test_a_run_of_all_benchmarks_has_the_old_names_and_keys(bench):
    names = ["whole_way" if name == "end_to_end" else name for name in BENCHMARKS]
    assert bench() == [report for name in names for report in bench(name)]
