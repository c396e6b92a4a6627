"""Our uses of Django's private attributes. See ``base/private_access.py`` for the policy on these."""

from __future__ import annotations

import sys
from typing import Any

from zzol_relay.base.private_access import unsupported


def in_tests() -> bool:
    """Return whether Django's test runner or pytest-django has set up the test environment."""
    utils = sys.modules.get("django.test.utils")
    if utils is None:
        return False
    if hasattr(utils, "_TestState"):
        return hasattr(utils._TestState, "saved_data")
    # This fallback is less precise, because the "locmem" email backend also sets mail.outbox.
    return hasattr(sys.modules.get("django.core.mail"), "outbox")


def is_from_test_case(block: Any) -> bool:
    """Return whether a ``TestCase`` opened this ``atomic()`` block. The private flag is only required in tests."""
    answer = getattr(block, "_from_testcase", None)
    if answer is None and in_tests():
        raise unsupported("Django", "_from_testcase")
    return bool(answer)


def set_return_value(task_result: object, value: object) -> None:
    """Fill in a frozen ``TaskResult``. Django's own backends do the same, and there is no public way."""
    if hasattr(task_result, "_return_value"):
        object.__setattr__(task_result, "_return_value", value)
