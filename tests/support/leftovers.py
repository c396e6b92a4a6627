"""A pytest plugin: a test fails for the sockets that it leaves open, but not for those of earlier tests.

The garbage collector finds such a socket at any later time. It is then listed among the warnings of the run.
"""

import os
import socket
import sys
import warnings

import pytest

_open_before: set[str] = set()
_found: list[str] = []


class LeftoverWarning(Warning):
    pass


def pytest_sessionstart() -> None:
    of_pytest = sys.unraisablehook

    def hook(unraisable) -> None:
        left = unraisable.object
        is_leak = unraisable.exc_type is ResourceWarning and isinstance(left, socket.socket)
        if is_leak and str(left.fileno()) in _open_before:
            _found.append(repr(left))
        else:
            of_pytest(unraisable)

    sys.unraisablehook = hook


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _open_before.clear()
    # The list includes the descriptor through which it was read.
    _open_before.update(name for name in os.listdir("/dev/fd") if os.path.exists(f"/dev/fd/{name}"))


def pytest_runtest_teardown() -> None:
    while _found:
        with warnings.catch_warnings():
            warnings.simplefilter("always", LeftoverWarning)
            warnings.warn(f"an earlier test has left {_found.pop()} open", LeftoverWarning, stacklevel=1)
