"""Reads definitions and docstrings from the source of the package, for ``api_pages``.

It imports nothing, so the result depends neither on the version of Python nor on the adapters for old names.
"""

import ast
import functools
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@dataclass
class Definition:
    """A class, a function or an assignment."""

    module: str
    name: str
    node: ast.stmt
    docstring: str


@functools.cache
def _statements(module: str) -> list[ast.stmt]:
    path = ROOT.joinpath(*module.split("."))
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    return ast.parse(file.read_bytes()).body


def _name(node: ast.stmt) -> str | None:
    match node:
        case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
            return name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
    return None


def _docstring(node: ast.stmt, following: ast.stmt | None) -> str:
    """That of an assignment is the string below it."""
    if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
        return ast.get_docstring(node) or ""
    if following is None:
        return ""
    return ast.get_docstring(ast.Module(body=[following], type_ignores=[])) or ""


def _definitions(module: str, body: list[ast.stmt]) -> dict[str, Definition]:
    found: dict[str, Definition] = {}
    for node, following in zip(body, [*body[1:], None], strict=True):
        name = _name(node)
        # The setter of a property, and the overloads of a function, repeat a name. The docstring shows the main one.
        is_documented = name in found and found[name].docstring
        if name is not None and not is_documented:
            found[name] = Definition(module, name, node, _docstring(node, following))
    return found


@functools.cache
def find(module: str, name: str) -> Definition | None:
    """What ``name`` means in ``module``. None if it is built in, or comes from another package."""
    own = _definitions(module, _statements(module))
    if name in own:
        return own[name]
    imports = (node for each in _statements(module) for node in ast.walk(each) if isinstance(node, ast.ImportFrom))
    for node in imports:
        for alias in node.names:
            if (alias.asname or alias.name) == name and node.module.startswith("zzol_relay"):
                return find(node.module, alias.name)
            if alias.name == "*":
                return find(node.module, name)
    return None


def exported(module: str) -> list[Definition]:
    """All names of ``__all__``."""
    names = ast.literal_eval(find(module, "__all__").node.value)
    found = {name: find(module, name) for name in names}
    assert all(found.values()), f"{module}: no source for {[name for name in names if not found[name]]}"
    return list(found.values())


def members(owner: Definition, public: set[str]) -> dict[str, Definition]:
    """What a class defines, and what it inherits from bases whose names are not ``public``."""
    found: dict[str, Definition] = {}
    for base in bases(owner):
        if base.name not in public:
            found |= members(base, public)
    return found | _definitions(owner.module, owner.node.body)


def bases(owner: Definition) -> list[Definition]:
    """The base classes that belong to this package."""
    plain = (base.value if isinstance(base, ast.Subscript) else base for base in owner.node.bases)
    found = (find(owner.module, base.id) for base in plain if isinstance(base, ast.Name))
    return [base for base in found if base is not None]
