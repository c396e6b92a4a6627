"""The rule for the private names of other libraries, which any of their releases may rename.

Use a public way if there is one. Otherwise a missing name makes the relay slower, or gives a clear error at its start.
It never costs an attempt, a mask or encryption. ``tests/package/test_private_names.py`` renames each to check that.

An application's tests may replace a library's class. The replacement says nothing about the library, so it is neither
checked nor called.
"""

from __future__ import annotations

import platform
import threading
from collections.abc import Callable

from zzol_relay.base.errors import ConfigurationError


def require(library: str, owner: object, *names: str) -> None:
    """Raise ``ConfigurationError`` unless ``owner`` has these attributes. ``library`` is its distribution."""
    if is_mock(owner):
        return
    for name in names:
        if not hasattr(owner, name):
            raise unsupported(library, name)


def is_original(package: str, cls: object) -> bool:
    """Whether this is a class of ``package``, and neither it nor one of its constructors has been replaced."""
    if is_mock(cls) or not isinstance(cls, type) or _package_of(cls) != package:
        return False
    bases = [vars(base) for base in cls.__mro__ if _package_of(base) == package]
    return all(_package_of(base["__init__"]) == package for base in bases if "__init__" in base)


def is_mock(value: object) -> bool:
    # By name, because the package "mock" has classes of its own.
    return any(base.__name__ == "NonCallableMock" for base in type(value).__mro__)


def _package_of(value: object) -> str:
    return str(getattr(value, "__module__", "")).partition(".")[0]


def unsupported(library: str, name: str) -> ConfigurationError:
    from importlib import metadata

    try:
        version = platform.python_version() if library == "Python" else metadata.version(library)
    except metadata.PackageNotFoundError:
        version = "of an unknown version"
    return ConfigurationError(
        f"{library} {version} lacks {name}, which zzol_relay needs; upgrade zzol_relay, or install an older {library}"
    )


def check_exit_hook() -> None:
    require("Python", threading, "_register_atexit")


def call_before_exit(function: Callable[[], object]) -> None:
    """Like ``atexit.register``, whose functions cannot start threads from Python 3.12 on."""
    check_exit_hook()
    threading._register_atexit(function)  # type: ignore[attr-defined]
