"""Rules and helpers for using other libraries' private names, which can change in any release.

Prefer a public API if there is one. Otherwise, if a private name disappears, the relay must either fall back to a
slower path or fail at startup with a clear error. A missing name must never use up an event's attempts, or disable
masking or encryption. ``tests/package/test_private_names.py`` verifies this by renaming each private name.

An application's tests may mock a library's class. A mock says nothing about the installed library, so the relay neither
checks nor calls it.
"""

from __future__ import annotations

import platform
import threading
from collections.abc import Callable

from zzol_relay.base.errors import ConfigurationError


def require(library: str, owner: object, *names: str) -> None:
    """Raise ``ConfigurationError`` unless ``owner`` has these attributes. ``library`` is the distribution name."""
    if is_mock(owner):
        return
    for name in names:
        if not hasattr(owner, name):
            raise unsupported(library, name)


def is_original(package: str, cls: object) -> bool:
    """Return True if ``cls`` comes from ``package``, and neither it nor its constructors have been patched."""
    if is_mock(cls) or not isinstance(cls, type) or _package_of(cls) != package:
        return False
    bases = [vars(base) for base in cls.__mro__ if _package_of(base) == package]
    return all(_package_of(base["__init__"]) == package for base in bases if "__init__" in base)


def is_mock(value: object) -> bool:
    # Match by name, because the third-party "mock" package doesn't share its classes with unittest.mock.
    return "NonCallableMock" in [base.__name__ for base in type(value).__mro__]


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
    """Register an exit hook that can start threads, which ``atexit`` callbacks can't do as of Python 3.12."""
    check_exit_hook()
    threading._register_atexit(function)  # type: ignore[attr-defined]
