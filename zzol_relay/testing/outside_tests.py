"""Warn when ``publish_uncommitted_for_tests`` is used in a process that doesn't appear to run tests."""

from __future__ import annotations

import functools
import sys
import unittest

from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay")

_TEST_RUNNERS = ("pytest", "doctest", "behave", "robot")


def warn_outside_tests() -> None:
    has_runner = any(name in sys.modules for name in _TEST_RUNNERS)
    if not has_runner and not _has_tests(unittest.TestCase):
        _warn_once()


def _has_tests(case: type[object]) -> bool:
    """Return whether ``case`` or any of its subclasses is defined outside unittest.

    Checking that unittest is imported wouldn't be enough, because many libraries import it.
    """
    is_of_unittest = case.__module__.startswith("unittest.")
    return not is_of_unittest or any(_has_tests(each) for each in case.__subclasses__())


@functools.cache
def _warn_once() -> None:
    _log.warning(
        "publish_uncommitted_for_tests seems to be used outside a test; after a rollback, readers will have received"
        " events that were never committed, and can skip real ones"
    )
