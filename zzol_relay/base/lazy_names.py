"""Defer a package's imports until one of its names is first used, to keep ``import zzol_relay`` fast.

Importing a lazy package doesn't import its submodules. This also prevents a deadlock on Python's import locks when one
thread imports the package while another imports a submodule.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType


def load_on_first_use(package: str, module_with: Callable[[str], ModuleType | None]) -> None:
    """Make ``package`` lazily re-export names. ``module_with(name)`` returns the module that has the name, if any.

    It must load that module with a real ``import`` statement, so that application bundlers can find it.
    """
    namespace = vars(sys.modules[package])

    def find(name: str) -> object:
        # Two kinds of lookup must not trigger the import: tools probe every module for attributes like __wrapped__, and
        # Python looks up "names" on the package before importing that submodule.
        module = None if name.startswith("_") or name == "names" else module_with(name)
        if module is not None and hasattr(module, name):
            namespace[name] = getattr(module, name)
        if name not in namespace:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return namespace[name]

    namespace["__getattr__"] = find
    namespace["__dir__"] = lambda: sorted({*namespace, *namespace["__all__"]})
