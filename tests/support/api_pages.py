"""Makes the pages of docs/api from the signatures and docstrings: ``python -m tests.support.api_pages``."""

import ast
import functools
import re
import textwrap

from tests.support.api_source import ROOT, Definition, bases, exported, find, members
from tests.support.surface import MODULES, ONLY_RETURNED

FOLDER = ROOT / "docs" / "api"

_NOTICE = "<!-- Made by python -m tests.support.api_pages. Change the docstrings, and run it again. -->"
_TELEMETRY = "zzol_relay.telemetry"
_WIDTH = 100

_MODULE_PAGES = {
    "hub.md": ("The hub", ["hub"]),
    "projections.md": ("Projections", ["projections"]),
    "django.md": ("Django", ["django", "django.channels", "django.testing"]),
    "flask.md": ("Flask", ["flask"]),
    "socketio.md": ("python-socketio", ["socketio"]),
    "testing.md": ("Testing", ["testing"]),
    "loadtest.md": ("Load tests", ["loadtest"]),
    "embedded.md": ("Private servers", ["embedded"]),
    "metrics.md": ("Metrics, probes and traces", ["metrics", "probes", "tracing"]),
    "migrations.md": ("Migrations and procedures", ["migrations", "sql_api"]),
    "dashboard.md": ("The dashboard", ["dashboard"]),
}
"""The title of each page, and its modules below ``zzol_relay``."""

_EVERY_DAY = {
    "record": "record an event in your transaction",
    "arecord": "do the same with an `AsyncSession`",
    "publish": "send an event that belongs to no change in the database",
    "consumer": "handle each event once, in a transaction",
    "hub": "send events to browsers and apps",
    "snapshot": "read the state that a client gets when it joins",
    "subscribe": "read new events in your own process",
    "declare": "give each type of event a model, which the relay checks",
    "start": "start the relay. `with relay:` and `async with relay:` start and stop it for you.",
    "stop": "stop the relay, after it has published the committed events",
}
"""The methods that the class ``Relay`` begins with, and what each is for."""

_TOOLS = {
    "relay.retries": "operations.retries.Retries",
    "relay.dead_letters": "dead_letters.api.DeadLetters",
    "relay.undone_events": "operations.undone.UndoneEvents",
    "relay.pauses": "operations.pauses.Pauses",
    "relay.events": "operations.find.Events",
    "relay.clients": "operations.clients.Clients",
    "relay.republish": "operations.republish.Republisher",
}
"""The attributes of a relay, and their classes below ``zzol_relay``."""

_FIELDS_ELSEWHERE = {"Settings": "settings-of-a-relay", "Limits": "limits-of-the-hub"}
"""docs/reference/settings.md explains their fields, under these headings."""


def pages() -> dict[str, str]:
    """The text of each file of docs/api, except index.md."""
    names = [each for each in exported("zzol_relay") if each.name not in ("Relay", "__version__")]
    errors = [each for each in names if each.name.endswith("Error") or each.name == "RetryLater"]
    others = [each for each in names if each not in errors and each.module != _TELEMETRY]
    found = {
        "relay.md": _page("Relay", _every_day(), _entry(find("zzol_relay", "Relay")), _tools()),
        "names.md": _page("Events, streams and settings", _import_from("zzol_relay"), *map(_entry, others)),
        "errors.md": _page("Errors", _import_from("zzol_relay"), *map(_entry, errors)),
        "telemetry.md": _page(
            "Telemetry events",
            f"[Observers](../running/monitoring.md#observers) are called with these. {_import_from(_TELEMETRY)}",
            *map(_entry, exported(_TELEMETRY)),
        ),
    }
    for file, (title, modules) in _MODULE_PAGES.items():
        found[file] = _page(title, *(_module(f"zzol_relay.{name}", has_heading=len(modules) > 1) for name in modules))
    return found


def _page(title: str, *parts: str) -> str:
    return _paragraphs(f"# {title}", _NOTICE, *parts) + "\n"


def _paragraphs(*parts: str) -> str:
    return "\n\n".join(part for part in parts if part)


def _import_from(module: str) -> str:
    return f"Import these names from `{module}`."


def _module(module: str, *, has_heading: bool) -> str:
    heading = f"## {module}" if has_heading else ""
    level = 3 if has_heading else 2
    return _paragraphs(heading, _import_from(module), *(_entry(each, level) for each in exported(module)))


def _every_day() -> str:
    rows = [f"| [`{name}`](#relay{name}) | {purpose} |" for name, purpose in _EVERY_DAY.items()]
    return _paragraphs(
        "Import `Relay` from `zzol_relay`. Most applications need only these ten methods:",
        "\n".join(["| Method | Use it to |", "|---|---|", *rows]),
        "They come first on this page. Tools for tests and [for operators](#tools-for-operators) come last.",
    )


def _tools() -> str:
    parts = [
        "## Tools for operators",
        "A relay has these as attributes. `relay.consumer_dead_letters` has the methods of `relay.dead_letters`.",
    ]
    for attribute, path in _TOOLS.items():
        module, _, name = f"zzol_relay.{path}".rpartition(".")
        tool = find(module, name)
        parts += [f"### {attribute}", _code(f"class {name}"), _markdown(tool.docstring)]
        parts += _methods(tool, attribute, level=4)
    return _paragraphs(*parts)


@functools.cache
def _public_names() -> set[str]:
    return {each.name for suffix in MODULES for each in exported(f"zzol_relay{suffix}")}


# Classes and functions


def _entry(thing: Definition, level: int = 2) -> str:
    heading = f"{'#' * level} {thing.name}"
    if isinstance(thing.node, ast.ClassDef):
        return _paragraphs(heading, *_class(thing), *_methods(thing, thing.name, level + 1))
    code = _signature(thing) if _is_function(thing) else _constant(thing)
    return _paragraphs(heading, _code(code), _markdown(thing.docstring))


def _constant(thing: Definition) -> str:
    """A value that would fill the page is left out."""
    code = ast.unparse(thing.node)
    return code if len(code) <= 3 * _WIDTH else f"{thing.name} = ..."


def _class(owner: Definition) -> list[str]:
    """Its fields, its constructor and its properties as one block of code, and then what their docstrings say."""
    inside = members(owner, _public_names())
    public = [each for each in inside.values() if not each.name.startswith("_")]
    fields = [each for each in public if not _is_function(each) and not isinstance(each.node, ast.ClassDef)]
    properties = [each for each in public if _is_property(each) and each.docstring]
    elsewhere = ""
    if owner.name in _FIELDS_ELSEWHERE:
        elsewhere = f"[Settings](../reference/settings.md#{_FIELDS_ELSEWHERE[owner.name]}) lists its fields."
        fields = []

    lines = [_field(each) for each in fields]
    lines += [f"{each.name}: {_type(each.module, each.node.returns)}" for each in properties]
    if "__init__" in inside and owner.name not in ONLY_RETURNED:
        lines.append(_signature(inside["__init__"]))
    head = f"class {owner.name}{_bases(owner)}"
    code = f"{head}:\n" + textwrap.indent("\n".join(lines), "    ") if lines else head

    explained = [each for each in (*fields, *properties) if each.docstring]
    notes = "\n".join(f"- `{each.name}`: {' '.join(_markdown(each.docstring).split())}" for each in explained)
    return [_code(code), _markdown(owner.docstring), notes, elsewhere]


def _bases(owner: Definition) -> str:
    hidden = {base.name for base in bases(owner)} - _public_names()
    written = [ast.unparse(base) for base in owner.node.bases]
    shown = [base for base in written if base.partition("[")[0] not in hidden]
    return f"({', '.join(shown)})" if shown else ""


def _field(field: Definition) -> str:
    annotation = f": {_type(field.module, field.node.annotation)}" if isinstance(field.node, ast.AnnAssign) else ""
    value = field.node.value
    if isinstance(value, ast.Call) and ast.unparse(value.func).endswith("field"):
        # field(repr=False) has no default.
        options = {each.arg: each.value for each in value.keywords}
        factory = options.get("default_factory")
        value = ast.Call(factory, args=[], keywords=[]) if factory else options.get("default")
    default = f" = {_default(field.module, value)}" if value else ""
    return f"{field.name}{annotation}{default}"


def _methods(owner: Definition, prefix: str, level: int) -> list[str]:
    """Methods without a docstring are for the relay itself."""
    parts = []
    for each in members(owner, _public_names()).values():
        is_public = not each.name.startswith("_") or each.name == "__call__"
        if is_public and each.docstring and _is_function(each) and not _is_property(each):
            title = f"{prefix}()" if each.name == "__call__" else f"{prefix}.{each.name}"
            parts += [f"{'#' * level} {title}", _code(_signature(each)), _markdown(each.docstring)]
    return parts


def _is_function(thing: Definition) -> bool:
    return isinstance(thing.node, ast.FunctionDef | ast.AsyncFunctionDef)


def _is_property(thing: Definition) -> bool:
    return _is_function(thing) and any(name.endswith("property") for name in _decorators(thing))


def _decorators(function: Definition) -> list[str]:
    return [ast.unparse(each).rpartition(".")[2] for each in function.node.decorator_list]


def _signature(function: Definition) -> str:
    node = function.node
    telling = ("classmethod", "staticmethod", "contextmanager", "asynccontextmanager")
    decorators = "".join(f"@{name}\n" for name in _decorators(function) if name in telling)
    start = f"{'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}def {node.name}("
    end = ")" if node.name == "__init__" else f") -> {_type(function.module, node.returns)}"
    parameters = _parameters(function.module, node.args)
    line = start + ", ".join(parameters) + end
    if len(line) <= _WIDTH:
        return decorators + line
    return decorators + start + "\n" + "".join(f"    {each},\n" for each in parameters) + end


def _parameters(module: str, arguments: ast.arguments) -> list[str]:
    def written(argument: ast.arg, default: ast.expr | None) -> str:
        annotation = f": {_type(module, argument.annotation)}" if argument.annotation else ""
        return argument.arg + annotation + (f" = {_default(module, default)}" if default else "")

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    found = list(map(written, positional, defaults))
    if arguments.posonlyargs:
        found.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg:
        found.append(f"*{ast.unparse(arguments.vararg)}")
    elif arguments.kwonlyargs:
        found.append("*")
    found += map(written, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        found.append(f"**{ast.unparse(arguments.kwarg)}")
    return found


def _type(module: str, annotation: ast.expr) -> str:
    """An alias that users cannot import is written out: ``Target`` becomes ``Session | Connection``."""

    def written_out(word: re.Match[str]) -> str:
        alias = None if word[0] in _public_names() else find(module, word[0])
        value = alias.node.value if alias is not None and isinstance(alias.node, ast.Assign) else None
        return _type(alias.module, value) if isinstance(value, ast.Subscript | ast.BinOp | ast.Name) else word[0]

    def without_package(word: re.Match[str]) -> str:
        package = "hub" if word[1] == "hubs" else word[1]
        return _type(f"zzol_relay.{package}", ast.Name(word[2]))

    text = re.sub(r"(?<![\w.'])\w+", written_out, ast.unparse(annotation))
    return re.sub(r"\b(hubs|projections)\.(\w+)", without_package, text)


def _default(module: str, value: ast.expr) -> str:
    """The value in place of a constant's name, and ``...`` for what means nothing to a reader."""
    constant = find(module, value.id) if isinstance(value, ast.Name) else None
    if constant is not None and isinstance(getattr(constant.node, "value", None), ast.Constant):
        return ast.unparse(constant.node.value)
    text = ast.unparse(value)
    return "..." if text.startswith("_") else text


# From reStructuredText to Markdown


def _code(code: str) -> str:
    return f"```python\n{code}\n```"


def _markdown(docstring: str) -> str:
    """Our docstrings use only ``literals``, lists, and indented code after two colons."""
    parts = re.split(r"::\n\n((?:(?: +.*)?(?:\n|$))+)", docstring)
    paragraphs = []
    for prose, code in zip(parts[::2], [*parts[1::2], ""], strict=True):
        # "For example::" keeps one colon, and "::" on a line of its own keeps none.
        keeps_colon = code and prose and not prose[-1].isspace()
        paragraphs.append(prose.strip().replace("``", "`") + (":" if keeps_colon else ""))
        if code:
            paragraphs.append(_code(textwrap.dedent(code).strip()))
    return _paragraphs(*paragraphs)


if __name__ == "__main__":
    for name, text in pages().items():
        (FOLDER / name).write_text(text, encoding="utf-8")
