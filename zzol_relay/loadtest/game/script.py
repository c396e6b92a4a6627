"""Load the user's test script, which defines how a player behaves."""

from __future__ import annotations

import contextlib
import inspect
import runpy
import sys
import traceback
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from zzol_relay.loadtest.errors import PlanError

if TYPE_CHECKING:
    from zzol_relay.loadtest.game.player import Player


def require_file(path: Path) -> None:
    if not path.is_file():
        raise PlanError(f"there is no file {path}. Name the Python file that describes a player.")


class Script:
    """A loaded test script. The constructor raises ``PlanError`` if the file fails to run or lacks a function."""

    def __init__(self, path: Path) -> None:
        require_file(path)
        self.path = path
        # Let the script import modules from its own directory, as if it were run directly.
        sys.path.insert(0, str(path.resolve().parent))
        try:
            # Redirect stdout so that the script can't corrupt the JSON output by printing.
            with contextlib.redirect_stdout(sys.stderr):
                names = runpy.run_path(str(path))
        except (Exception, SystemExit) as error:
            raise PlanError(f"{path} cannot be loaded:\n{self.traceback(error)}") from None
        # runpy has removed the module from sys.modules, but Pydantic and msgspec need it to resolve forward references.
        module = ModuleType(names["__name__"])
        vars(module).update(names)
        sys.modules[module.__name__] = module
        self.join = self._function(names, "join")
        self.play = self._function(names, "play")
        self._check: object = names.get("check")

    def read_check(self) -> Callable[[], object] | None:
        """Validate and return the script's ``check`` function, if any. Only runs with a private deployment use it."""
        check = self._check
        if not callable(check):
            return None
        is_generator = inspect.isgeneratorfunction(check) or inspect.isasyncgenfunction(check)
        if is_generator or not _takes(check):
            raise PlanError(f"{self.path}: write 'def check()' or 'async def check()', without arguments or yield.")
        return check

    def traceback(self, error: BaseException) -> str:
        """Format the traceback, keeping only frames from the user's code."""
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if self.is_users(frame.filename)]
        lines = [*traceback.format_list(frames), *traceback.format_exception_only(error)]
        if isinstance(error, BaseExceptionGroup):
            lines.append(self.traceback(error.exceptions[0]))
        return "".join(lines).rstrip()

    def location(self, error: BaseException) -> str:
        """Return the innermost script line in the error's traceback, such as ``players.py:12``."""
        frames = traceback.walk_tb(error.__traceback__)
        lines = [line for frame, line in frames if frame.f_code.co_filename == str(self.path)]
        return f"{self.path.name}:{lines[-1]}" if lines else self.path.name

    def has_caused(self, error: BaseException) -> bool:
        """Return whether the error passed through the user's code, or through a method that only the script calls."""
        codes = [frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__)]
        return any(self.is_users(code.co_filename) or code.co_qualname.startswith("Player.") for code in codes)

    def defines(self, qualified_name: str) -> bool:
        """Return whether the script or one of the user's other modules defines a function of this name."""
        outermost = qualified_name.partition(".")[0]
        for module in list(sys.modules.values()):
            names = getattr(module, "__dict__", {})
            if outermost not in names or not self.is_users(names.get("__file__") or ""):
                continue
            # An imported function names the module that it came from.
            if getattr(names[outermost], "__module__", None) == module.__name__:
                return True
        return False

    def is_users(self, filename: str) -> bool:
        """Return whether the file is the script or one of the user's modules beside it."""
        file = Path(filename)
        is_library = "site-packages" in file.parts or file.is_relative_to(Path(__file__).parents[2])
        is_beside = file.is_file() and file.resolve().is_relative_to(self.path.resolve().parent)
        return file == self.path or (is_beside and not is_library)

    def _function(self, names: dict[str, Any], name: str) -> Callable[[Player], Awaitable[object]]:
        function = names.get(name)
        wanted = f"async def {name}(player)"
        if not inspect.isfunction(function):
            raise PlanError(f"{self.path} has no function {name}. It needs '{wanted}'.")
        if not _takes(function, None) or not inspect.iscoroutinefunction(function):
            raise PlanError(f"{self.path}, line {function.__code__.co_firstlineno}: write '{wanted}'.")
        return function


def _takes(function: Callable[..., object], *arguments: object) -> bool:
    try:
        inspect.signature(function).bind(*arguments)
    except TypeError:
        return False
    return True
