"""A test that lacks a program, a package or a commit is skipped. With ``CI=true`` it fails, so that CI notices."""

import importlib.util
import os
from typing import NoReturn

import pytest


def skip_or_fail(reason: str) -> NoReturn:
    """``reason`` says what is missing, and how to get it."""
    __tracebackhide__ = True
    if os.environ.get("CI") == "true":
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def require_module(name: str, remedy: str = "pip install -e '.[dev]'") -> None:
    if importlib.util.find_spec(name) is None:
        skip_or_fail(f"the module {name} is not installed ({remedy})")


def require_mysqlclient() -> None:
    """Only the jobs of a release install it, so the test needs the marker ``variant`` or ``release``."""
    require_module("MySQLdb", "loadtest/harness/prepare.sh mysqlclient")
