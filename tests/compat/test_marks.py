"""Each definition that ``old_names.attach()`` wraps says so in a comment, and no other one does."""

import ast
import inspect
import pkgutil
from pathlib import Path

import pytest

import zzol_relay
from zzol_relay import old_names

pytestmark = pytest.mark.upgrades

PACKAGE = Path(zzol_relay.__file__).parent
MARK = "# old_names.attach() "


def needed_marks(monkeypatch) -> set[tuple[Path, str, str]]:
    """The file, the definition and the comment for each wrapper. Nothing is attached a second time."""
    marks = set()

    def need(owner, name, what, adapter):
        path = Path(inspect.getsourcefile(owner))
        definition = f"{owner.__name__}.{name}"
        if definition not in definitions(path).values():
            # It is inherited, or the constructor of a dataclass. So the comment stands above the class.
            definition = owner.__name__
        marks.add((path, definition, f"{MARK}{what}: old calls go to compat.{adapter}."))

    def add_arguments(owner, name, adapter, when=None):
        need(owner, name, "wraps the constructor" if name == "__init__" else f"wraps {name}()", adapter)

    def add_factory(owner, name, adapter, when):
        need(owner, name, f"wraps {name}() on each object", adapter)

    for wrapper in (add_arguments, add_factory):
        monkeypatch.setattr(old_names, wrapper.__name__, wrapper)
    for adds_only_names in ("add_members", "add_module", "add_names"):
        monkeypatch.setattr(old_names, adds_only_names, lambda *args, **advice: None)
    monkeypatch.setattr(old_names, "when_defined", lambda path, adapt: adapt(pkgutil.resolve_name(path)))
    old_names.attach()
    return marks


def definitions(path: Path) -> dict[int, str]:
    """The classes of a file and their methods, by their first lines."""

    def first_line(node):
        return min(each.lineno for each in (node, *node.decorator_list))

    found = {}
    for owner in ast.parse(path.read_text()).body:
        if isinstance(owner, ast.ClassDef):
            found[first_line(owner)] = owner.name
            for member in owner.body:
                if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef):
                    found[first_line(member)] = f"{owner.name}.{member.name}"
    return found


def written_marks() -> set[tuple[Path, str | None, str]]:
    marks = set()
    for path in PACKAGE.rglob("*.py"):
        for number, line in enumerate(path.read_text().splitlines(), 1):
            if line.strip().startswith(MARK):
                marks.add((path, definitions(path).get(number + 1), line.strip()))
    return marks


def test_the_line_above_each_wrapped_definition_names_its_adapter(monkeypatch):
    needed = needed_marks(monkeypatch)
    written = written_marks()
    assert "Relay.record" in {definition for _, definition, _ in needed}
    assert needed - written == set(), "write these comments"
    assert written - needed == set(), "remove these comments"
