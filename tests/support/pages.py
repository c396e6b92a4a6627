"""The code in the documentation, so that tests can run it."""

import ast
import inspect
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.support.processes import ROOT

_BLOCK = re.compile(r"^```(?P<language>python|sh)\n(?P<code>.*?)^```", re.MULTILINE | re.DOTALL)
_FILE = re.compile(r"# ([\w./]+\.py)\n")
_LINKED_PROGRAM = re.compile(r"]\((\.\./examples/guides/([\w.]+\.py))\)")


def _with_servers(code: str, servers: Mapping[str, str] | None) -> str:
    for example, real in (servers or {}).items():
        code = code.replace(example, real)
    return code


class Page:
    """A page of ``docs/``. ``servers`` replaces the addresses in its code by those of the test's servers.

    A block that begins with ``# name.py`` is a program, and so is each file of ``docs/examples/guides`` that the page
    links to. Other blocks of Python are snippets.
    """

    def __init__(self, name: str, servers: Mapping[str, str] | None = None) -> None:
        self.path = ROOT / "docs" / name
        self.text = self.path.read_text(encoding="utf-8")
        self.programs: dict[str, str] = {}
        self.commands: list[str] = []
        self.names: dict[str, Any] = {}
        """What the snippets can use, and what they have defined."""
        self._snippets: list[tuple[int, str]] = []
        for link, program in _LINKED_PROGRAM.findall(self.text):
            self.programs[program] = _with_servers((self.path.parent / link).read_text(encoding="utf-8"), servers)
        for block in _BLOCK.finditer(self.text):
            code = _with_servers(block["code"], servers)
            file = _FILE.match(code)
            if block["language"] == "sh":
                self.commands.append(code)
            elif file:
                self.programs[file[1]] = code
            else:
                self._snippets.append((self.text.count("\n", 0, block.start("code")), code))

    def write_programs(self, directory: Path) -> None:
        """Write each program to its file."""
        for name, code in self.programs.items():
            (directory / name).parent.mkdir(exist_ok=True)
            (directory / name).write_text(code, encoding="utf-8")

    async def run(self, count: int | None = None) -> None:
        """Run the next ``count`` snippets, or all that are left. They may use ``await`` everywhere."""
        for _ in range(len(self._snippets) if count is None else count):
            line, code = self._snippets.pop(0)
            # The empty lines make errors name the line of the page.
            program = compile("\n" * line + code, self.path, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            result = eval(program, self.names)
            if inspect.isawaitable(result):
                await result
