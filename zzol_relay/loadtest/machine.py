"""The machine of a load test. Latencies of two runs are comparable only if it was the same, and equally free."""

from __future__ import annotations

import contextlib
import os
import platform
import re
from pathlib import Path
from typing import Any

import psutil


def describe_machine() -> dict[str, Any]:
    """Its processor, its number of CPUs, and how busy it is."""
    return {"processor": _processor(), "cpus": os.cpu_count(), "load_average": round(os.getloadavg()[0], 2)}


def machine_line() -> str:
    """The machine's description as one line of text."""
    return "{processor}, {cpus} CPUs, load average {load_average}".format_map(describe_machine())


def stolen_seconds() -> float:
    """For how long the CPUs of this virtual machine have waited for their host. Only Linux tells; elsewhere it is 0."""
    return float(getattr(psutil.cpu_times(), "steal", 0.0))


def _processor() -> str:
    # On Linux, platform.processor() says nothing.
    with contextlib.suppress(OSError):
        if found := re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE):
            return found[1]
    return platform.processor() or platform.machine()
