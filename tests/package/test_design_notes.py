"""The design notes lead to files and functions that exist."""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "zzol_relay"
DESIGN = (ROOT / "DESIGN.md").read_text()

PATH_IN_BACKTICKS = re.compile(r"``([\w*]+(?:/[\w*]*)+(?:\.\w+)?|\w+\.(?:py|lua|sql))``")
FUNCTION_IN_FILE = re.compile(r"`([\w.]+)` in \[[^\]]+\]\(([^)]+)\)")

NOT_OUR_FILES = {"conftest.py", "manage.py", "zzol_relay/_migrations", "Asia/Seoul", "player/A", "room/17"}
"""Files of the user's project, a folder that only the wheel has, and names that only look like paths."""


def exists(path, beside):
    """A path starts beside the module, in the package, or in the repository. A bare name may be in any folder."""
    if "/" not in path:
        return any(any(folder.rglob(path)) for folder in (PACKAGE, ROOT / "migrations", ROOT / "tests"))
    return any(any(start.glob(path)) for start in (beside, PACKAGE, ROOT))


def defined_in(file):
    """The names of its functions and classes, and of the methods as ``Class.method``."""
    if file.suffix == ".lua":
        return set(re.findall(r"function (\w+)\(", file.read_text()))
    definitions = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    names = set()
    for outer in ast.parse(file.read_text()).body:
        if isinstance(outer, definitions):
            names.add(outer.name)
            names.update(f"{outer.name}.{inner.name}" for inner in outer.body if isinstance(inner, definitions))
    return names


def test_each_path_in_a_docstring_exists():
    named = [
        (module, path) for module in PACKAGE.rglob("*.py") for path in PATH_IN_BACKTICKS.findall(module.read_text())
    ]
    missing = [
        f"{module.relative_to(ROOT)} names {path}"
        for module, path in named
        if path not in NOT_OUR_FILES and not exists(path, module.parent)
    ]
    assert named
    assert missing == []


@pytest.mark.extended
def test_each_function_of_the_design_is_in_its_file():
    named = FUNCTION_IN_FILE.findall(DESIGN)
    missing = [f"{name} in {file}" for name, file in named if name not in defined_in(ROOT / file)]
    assert ("publish", "zzol_relay/outbox/redis/publish.lua") in named
    assert missing == []


def test_each_link_of_the_design_leads_to_a_file():
    targets = re.findall(r"\]\(([^)#]+)", DESIGN)
    assert targets
    assert [target for target in targets if not (ROOT / target).exists()] == []
