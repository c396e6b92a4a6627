"""What only private parts of Django tell about a test run. ``base/private_access.py`` has the rule."""

from __future__ import annotations

import sys
from typing import Any

from zzol_relay.base.private_access import unsupported


def in_tests() -> bool:
    """Whether Django's test runner or pytest-django has set up its environment."""
    utils = sys.modules.get("django.test.utils")
    if utils is None:
        return False
    if hasattr(utils, "_TestState"):
        return hasattr(utils._TestState, "saved_data")
    # This is less exact, because the mail backend "locmem" sets it too.
    return hasattr(sys.modules.get("django.core.mail"), "outbox")


def is_from_test_case(block: Any) -> bool:
    """Whether a ``TestCase`` has opened this ``atomic()`` block. Production needs no answer from Django."""
    answer = getattr(block, "_from_testcase", None)
    if answer is None and in_tests():
        raise unsupported("Django", "_from_testcase")
    return bool(answer)
