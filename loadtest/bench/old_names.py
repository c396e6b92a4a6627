"""Older names of benchmarks and JSON keys, which scripts may still use."""

from __future__ import annotations

from typing import Any

__all__ = ["RENAMED_BENCHMARKS", "original_name", "with_old_keys"]

RENAMED_BENCHMARKS = {"whole_way": "end_to_end"}
"""Maps each old name to the current one."""
_WITH_FLOOR_KEYS = frozenset({"arena", "cards", "consume", "end_to_end", "taps"})
"""The benchmarks whose keys with ``baseline`` have an older spelling with ``floor``."""


def original_name(name: str) -> str:
    """Return the name by which scripts find a benchmark in the JSON from a run of all benchmarks."""
    old_names = {current: old for old, current in RENAMED_BENCHMARKS.items()}
    return old_names.get(name, name)


def with_old_keys(report: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a JSON report that has each value under its old key too."""
    if report["bench"] not in _WITH_FLOOR_KEYS:
        return {**report, "aims": report["targets"]}
    aims = {_old_key(name): target for name, target in report["targets"].items()}
    return {**_with_floor_keys(report), "targets": report["targets"], "aims": aims}


def _old_key(key: str) -> str:
    return key.replace("baseline", "floor")


def _with_floor_keys(values: dict[str, Any]) -> dict[str, Any]:
    return {
        name: _with_floor_keys(value) if isinstance(value, dict) else value
        for key, value in values.items()
        for name in (key, _old_key(key))
    }
