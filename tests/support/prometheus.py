"""Scrapes relays, and lets promtool evaluate docs/alerts.yml on what they reported."""

import json
import subprocess
from collections.abc import Iterable
from pathlib import Path

import yaml
from prometheus_client import CollectorRegistry, generate_latest

from tests.support.processes import ROOT
from zzol_relay import Relay
from zzol_relay.metrics import Metrics

RULE_FILE = ROOT / "docs" / "alerts.yml"
RULES = [rule for group in yaml.safe_load(RULE_FILE.read_text())["groups"] for rule in group["rules"]]


class Prometheus:
    """All values are real, but time is not: one scrape stands for many minutes."""

    def __init__(self, directory: Path) -> None:
        self.targets: dict[str, CollectorRegistry] = {}
        self.fired: set[str] = set()
        self._file = directory / "promtool.json"
        self._minutes: list[dict[str, float]] = []

    def add(self, relay: Relay) -> None:
        """Scrape this relay from now on, with its name as ``instance``."""
        self.targets[relay.name] = Metrics(CollectorRegistry()).attach(relay).registry

    def scrape(self) -> dict[str, float]:
        """The current value of each series."""
        found = {}
        for instance, registry in self.targets.items():
            for line in generate_latest(registry).decode().splitlines():
                if not line.startswith("#"):
                    series, value = line.rsplit(" ", 1)
                    start = f"{series[:-1]}," if series.endswith("}") else f"{series}{{"
                    found[f'{start}instance="{instance}"}}'] = float(value)
        return found

    def highest(self, start: str) -> float:
        """The highest current value of the series that begin with ``zzol_<start>``; -1 if there are none."""
        return max((value for name, value in self.scrape().items() if name.startswith(f"zzol_{start}")), default=-1)

    def hold(self, minutes: int) -> None:
        """Everything stays as it is now for so many minutes."""
        self._minutes += [self.scrape()] * minutes

    def repeat(self, minutes: int) -> None:
        """What was counted since the last minute happens again in each of these minutes."""
        last, now = self._minutes[-1], self.scrape()
        counters = [name for name in now if name.partition("{")[0].endswith(("_total", "_bucket", "_count", "_sum"))]
        for again in range(minutes):
            self._minutes.append(now | {name: now[name] + again * (now[name] - last.get(name, 0)) for name in counters})

    def miss(self, minutes: int) -> None:
        """All scrapes fail for so many minutes."""
        self._minutes += [{}] * minutes

    def expect(self, *alerts: str, after: int = 0) -> None:
        """If nothing changes for ``after`` minutes, exactly these alerts fire."""
        self.hold(after)
        self._check({'group by (alertname) (ALERTS{alertstate="firing"})': [f'{{alertname="{a}"}}' for a in alerts]})
        self.fired.update(alerts)

    def expect_silence(self, minutes: int, *, before: int = 0) -> None:
        """No alert fires at any time within the next minutes, and none has fired in the ``before`` minutes."""
        self.hold(minutes)
        self._check({f'last_over_time(ALERTS{{alertstate="firing"}}[{(before + minutes) * 60 - 1}s])': []})

    def expect_data(self, queries: Iterable[str]) -> None:
        """Each query finds at least one series."""
        self._check({f"group({query})": ["{}"] for query in queries})

    def _check(self, expected: dict[str, list[str]]) -> None:
        now = f"{len(self._minutes) - 1}m"
        used = RULE_FILE.read_text() + " ".join(expected)
        series = [
            {"series": name, "values": " ".join(str(minute.get(name, "stale")) for minute in self._minutes)}
            for name in sorted(set().union(*self._minutes))
            if name.partition("{")[0] in used
        ]
        queries = [
            {"expr": query, "eval_time": now, "exp_samples": [{"labels": each, "value": 1} for each in labels]}
            for query, labels in expected.items()
        ]
        test = {"interval": "1m", "input_series": series, "promql_expr_test": queries}
        self._file.write_text(json.dumps({"rule_files": [str(RULE_FILE)], "tests": [test]}))
        ran = subprocess.run(["promtool", "test", "rules", self._file], capture_output=True, text=True, timeout=60)
        assert ran.returncode == 0, ran.stdout + ran.stderr
