"""Handle untested versions of uvicorn and websockets, whose private APIs we rely on.

Shortcuts (fast paths) are disabled, because an internal change could make them incorrect. Guards (resource limits) stay
enabled. A guard overrides a library method and would silently stop working if that method were renamed, so we refuse to
start if such a method is missing.
"""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Callable, Iterable

import websockets.version

from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger

_log = get_logger("zzol_relay.hub")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Library:
    name: str
    version: Callable[[], str]
    newest: tuple[int, int]
    """The newest version with which tests/hub and tests/server have passed. Its patch releases count as known."""
    without_shortcuts: str
    """How disabling the shortcuts affects users. Included in the warning."""

    @property
    def is_known(self) -> bool:
        return _major_and_minor(self.version()) <= self.newest

    def require(self, base: type, names: Iterable[str]) -> None:
        """Raise ``ConfigurationError`` unless each name is an attribute of ``base`` or is used in its constructor."""
        of_constructor = vars(base)["__init__"].__code__.co_names if "__init__" in vars(base) else ()
        missing = [name for name in names if not hasattr(base, name) and name not in of_constructor]
        if missing:
            lack = f"{self.name} {self.version()} lacks {', '.join(missing)}"
            raise ConfigurationError(f"{lack}, so the limits for clients would not hold; {self._advice}")

    def warn_if_older(self, major: int, minor: int, effect: str) -> None:
        if _major_and_minor(self.version()) < (major, minor):
            fix = f"run pip install '{self.name}>={major}.{minor}'"
            found = {"library": f"{self.name} {self.version()}", "effect": effect, "fix": fix}
            _log.warning("this version of a library is too old", extra=found)

    def warn_if_unknown(self) -> None:
        if not self.is_known:
            found = {"library": f"{self.name} {self.version()}", "effect": self.without_shortcuts, "fix": self._advice}
            _log.warning(
                "zzol-relay is not tested with this version of a library, so some optimizations are turned off",
                extra=found,
            )

    @property
    def _advice(self) -> str:
        major, minor = self.newest
        return f"upgrade zzol-relay, or run pip install '{self.name}<{major}.{minor + 1}'"


@functools.lru_cache(8)
def _major_and_minor(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


WEBSOCKETS = Library(
    name="websockets",
    version=lambda: websockets.version.version,
    newest=(17, 4),
    without_shortcuts="messages take more CPU time, and a crowd that leaves at once can delay the other clients",
)
