"""Makes the pages of docs/api from the signatures and docstrings: ``python -m docs.generators.api_pages``.

Sphinx's autodoc would leave only directives in these files, and they must be readable in the repository too. The
docstrings have the Google style, which editors and Sphinx's Napoleon also read.
"""

import ast
import functools
import re
import textwrap
from collections.abc import Sequence

from docs.generators.api_docstrings import Item, parse
from docs.generators.api_source import ROOT, Definition, bases, exported, find, members
from tests.support.surface import MODULES, ONLY_RETURNED

FOLDER = ROOT / "docs" / "api"

_NOTICE = "<!-- Made by python -m docs.generators.api_pages. Change the docstrings, and run it again. -->"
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
    "task": "call another service for each event",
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

_CODES_ELSEWHERE = {"CloseCode": "close-codes", "ErrorCode": "errors", "UnsubscribeCode": "unsubscribe-codes"}
"""docs/reference/client-protocol.md explains their members, under these headings."""

_SQLALCHEMY = "https://docs.sqlalchemy.org/en/20/"
_SQLALCHEMY_TYPES = {
    "Engine": "core/connections.html#sqlalchemy.engine.Engine",
    "Connection": "core/connections.html#sqlalchemy.engine.Connection",
    "SQLAlchemyError": "core/exceptions.html#sqlalchemy.exc.SQLAlchemyError",
    "Session": "orm/session_api.html#sqlalchemy.orm.Session",
    "AsyncEngine": "orm/extensions/asyncio.html#sqlalchemy.ext.asyncio.AsyncEngine",
    "AsyncSession": "orm/extensions/asyncio.html#sqlalchemy.ext.asyncio.AsyncSession",
}


def pages() -> dict[str, str]:
    """The text of each file of docs/api, except index.md."""
    errors, others = _errors_and_others()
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
    return {file: text.replace(f"]({file}#", "](#") for file, text in found.items()}


def _errors_and_others() -> tuple[list[Definition], list[Definition]]:
    """The names of ``zzol_relay`` for errors.md, and those for names.md."""
    names = [each for each in exported("zzol_relay") if each.name not in ("Relay", "__version__")]
    errors = [each for each in names if each.name.endswith("Error") or each.name in ("GiveUp", "RetryLater")]
    others = [each for each in names if each not in errors and each.module != _TELEMETRY]
    return errors, others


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
        "They come first on this page, after the constructor, which takes your engine, the streams and `redis_url`."
        " Tools for tests and [for operators](#tools-for-operators) come last.",
    )


def _tools() -> str:
    parts = [
        "## Tools for operators",
        "A relay has these as attributes. `relay.consumer_dead_letters` has the methods of `relay.dead_letters`.",
    ]
    for attribute, path in _TOOLS.items():
        module, _, name = f"zzol_relay.{path}".rpartition(".")
        tool = find(module, name)
        parts += [f"### {attribute}", _markdown(tool.docstring)]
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
    code = _signature(thing, _relay_method(thing)) if _is_function(thing) else _constant(thing)
    return _paragraphs(heading, _code(code), _explanation(thing))


def _relay_method(function: Definition) -> Definition | None:
    """The method of ``Relay`` to which a function's docstring refers for its arguments."""
    names = re.findall(r"``Relay\.(\w+)``", function.docstring)
    if not names or _argument_names(function):
        return None
    method = members(find("zzol_relay", "Relay"), _public_names()).get(names[0])
    is_variant = method is not None and method.name in function.name
    return method if is_variant else None


def _constant(thing: Definition) -> str:
    """A value that would fill the page is left out."""
    code = ast.unparse(thing.node)
    return code if len(code) <= 3 * _WIDTH else f"{thing.name} = ..."


def _class(owner: Definition) -> list[str]:
    """Its constructor and the fields that no list explains as one block of code, and then its docstrings."""
    inside = members(owner, _public_names())
    public = [each for each in inside.values() if not each.name.startswith("_")]
    fields = [each for each in public if not _is_function(each) and not isinstance(each.node, ast.ClassDef)]
    properties = [each for each in public if _is_property(each) and each.docstring]
    elsewhere = ""
    if owner.name in _FIELDS_ELSEWHERE:
        elsewhere = f"[Settings](../reference/settings.md#{_FIELDS_ELSEWHERE[owner.name]}) lists its fields."
        fields = []

    explained = [Item(each.name, None, each.docstring) for each in (*fields, *properties) if each.docstring]
    if owner.name in _CODES_ELSEWHERE:
        page = f"../reference/client-protocol.md#{_CODES_ELSEWHERE[owner.name]}"
        elsewhere, explained = f"[The client protocol]({page}) explains each code.", []
    docstring = parse(owner.docstring)
    listed = {item.name for item in (*docstring.attributes, *explained)}
    arguments = _argument_names(owner)
    lines = [_field(each) for each in fields if each.name not in listed | arguments or _is_constant(each)]
    if "__init__" in inside and owner.name not in ONLY_RETURNED:
        lines.append(_signature(inside["__init__"], owner))
    head = f"class {owner.name}{_bases(owner)}"
    code = f"{head}:\n" + textwrap.indent("\n".join(lines), "    ") if lines else head
    is_bare = code == f"class {owner.name}"
    return ["" if is_bare else _code(code), _explanation(owner, explained), elsewhere]


def _bases(owner: Definition) -> str:
    hidden = {base.name for base in bases(owner)} - _public_names()
    written = [ast.unparse(base) for base in owner.node.bases]
    shown = [base for base in written if base.partition("[")[0] not in hidden]
    return f"({', '.join(shown)})" if shown else ""


def _is_constant(field: Definition) -> bool:
    return isinstance(field.node, ast.Assign)


def _field(field: Definition) -> str:
    annotation = "" if _is_constant(field) else f": {_type(field.module, field.node.annotation)}"
    default = _field_default(field)
    return f"{field.name}{annotation} = {default}" if default else f"{field.name}{annotation}"


def _field_default(field: Definition) -> str:
    value = field.node.value
    if isinstance(value, ast.Call) and ast.unparse(value.func).endswith("field"):
        # field(repr=False) has no default.
        options = {each.arg: each.value for each in value.keywords}
        factory = options.get("default_factory")
        value = ast.Call(factory, args=[], keywords=[]) if factory else options.get("default")
    return _default(field.module, value) if value else ""


def documented_methods(owner: Definition) -> list[Definition]:
    """Methods without a docstring, or with ``:meta private:`` in it, are for the relay itself."""
    inside = members(owner, _public_names()).values()
    public = [each for each in inside if not each.name.startswith("_") or each.name == "__call__"]
    documented = [each for each in public if each.docstring and ":meta private:" not in each.docstring]
    return [each for each in documented if _is_function(each) and not _is_property(each)]


def _methods(owner: Definition, prefix: str, level: int) -> list[str]:
    parts = []
    methods = {each.name: each for each in documented_methods(owner)}
    for each in methods.values():
        title = f"{prefix}()" if each.name == "__call__" else f"{prefix}.{each.name}"
        # The section of record() has the types of arecord()'s arguments.
        original = methods.get(each.name.removeprefix("a")) if isinstance(each.node, ast.AsyncFunctionDef) else None
        parts += [
            f"{'#' * level} {title}",
            _code(_signature(each, original or _relay_method(each))),
            _explanation(each),
        ]
    return parts


def _is_function(thing: Definition) -> bool:
    return isinstance(thing.node, ast.FunctionDef | ast.AsyncFunctionDef)


def _is_property(thing: Definition) -> bool:
    return _is_function(thing) and any(name.endswith("property") for name in _decorators(thing))


def _decorators(function: Definition) -> list[str]:
    return [ast.unparse(each).rpartition(".")[2] for each in function.node.decorator_list]


def _argument_names(thing: Definition) -> set[str]:
    return {item.name.lstrip("*") for item in parse(thing.docstring).arguments}


def _signature(function: Definition, owner: Definition | None = None) -> str:
    """Without the types that the lists below it give. That list can be in the docstring of an ``owner``."""
    node = function.node
    telling = ("classmethod", "staticmethod", "contextmanager", "asynccontextmanager")
    decorators = "".join(f"@{name}\n" for name in _decorators(function) if name in telling)
    start = f"{'async ' if isinstance(node, ast.AsyncFunctionDef) else ''}def {node.name}("
    hides_result = node.name == "__init__" or parse(function.docstring).returns
    end = ")" if hides_result else f") -> {_type(function.module, node.returns)}"
    parameters = _parameters(function.module, node.args, _argument_names(owner or function))
    line = start + ", ".join(parameters) + end
    if len(line) <= _WIDTH:
        return decorators + line
    return decorators + start + "\n" + "".join(f"    {each},\n" for each in parameters) + end


def _parameters(module: str, arguments: ast.arguments, listed: set[str]) -> list[str]:
    def written(argument: ast.arg, default: ast.expr | None = None) -> str:
        if argument.arg in listed or not argument.annotation:
            return f"{argument.arg}={_default(module, default)}" if default else argument.arg
        typed = f"{argument.arg}: {_type(module, argument.annotation)}"
        return f"{typed} = {_default(module, default)}" if default else typed

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    found = list(map(written, positional, defaults))
    if arguments.posonlyargs:
        found.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg:
        found.append(f"*{written(arguments.vararg)}")
    elif arguments.kwonlyargs:
        found.append("*")
    found += map(written, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        found.append(f"**{written(arguments.kwarg)}")
    return [each for each in found if each not in ("self", "cls")]


def _type(module: str, annotation: ast.expr) -> str:
    """An alias that users cannot import is written out: ``Target`` becomes ``Session | Connection``."""

    def written_out(word: re.Match[str]) -> str:
        alias = None if word[0] in _public_names() else find(module, word[0])
        value = alias.node.value if alias is not None and isinstance(alias.node, ast.Assign) else None
        return _type(alias.module, value) if isinstance(value, ast.Subscript | ast.BinOp | ast.Name) else word[0]

    def without_package(word: re.Match[str]) -> str:
        package = "hub" if word[1] == "hubs" else word[1]
        return _type(f"zzol_relay.{package}", ast.Name(word[2]))

    if ast.unparse(annotation) in ("DurationField", "MomentField"):
        return _type("zzol_relay.base.config.parsing.times", ast.Name(ast.unparse(annotation).removesuffix("Field")))
    text = re.sub(r"(?<![\w.'])\w+", written_out, ast.unparse(annotation))
    # The docstrings give the limits of Annotated[int, Meta(le=1024)] in words.
    text = re.sub(r"Annotated\[(\w+), Meta\(.*?\)]", r"\1", text)
    return re.sub(r"\b(app|hubs|projections)\.(\w+)", without_package, text)


def _default(module: str, value: ast.expr) -> str:
    """The value in place of a constant's name, and ``...`` for what means nothing to a reader."""
    constant = find(module, value.id) if isinstance(value, ast.Name) else None
    if constant is not None and isinstance(getattr(constant.node, "value", None), ast.Constant):
        return ast.unparse(constant.node.value)
    text = ast.unparse(value)
    return "..." if text.startswith("_") else text


# Arguments, results and exceptions


def _explanation(thing: Definition, attributes: Sequence[Item] = ()) -> str:
    """Its docstring, with a list for each section. ``attributes`` are those with docstrings of their own."""
    docstring = parse(thing.docstring)
    defaults = _field_defaults(thing)
    optional = {name for name, default in defaults.items() if default == "None"} | _optional_arguments(thing)

    def named(item: Item, types: dict[str, str]) -> str:
        name = item.name.replace("*", r"\*")
        kind = item.type or types.get(item.name.lstrip("*"))
        default = f", default `{defaults[item.name]}`" if defaults.get(item.name) else ""
        if kind and kind.endswith(" | None") and item.name in optional:
            kind, default = kind.removesuffix(" | None"), ", optional"
        label = f"**{name}** ({_linked_type(thing.module, kind)}{default})" if kind else f"**{name}**"
        return _bullet(label, item.text)

    def typed(kind: str, text: str) -> str:
        return _bullet(_linked_type(thing.module, kind), text)

    sections = {
        "Parameters": [named(item, _argument_types(thing)) for item in docstring.arguments],
        "Attributes": [named(item, _attribute_types(thing)) for item in (*docstring.attributes, *attributes)],
        "Returns": [typed(_type(thing.module, thing.node.returns), docstring.returns)] if docstring.returns else [],
        "Raises": [typed(item.name, item.text) for item in docstring.raises],
    }
    lists = [f"**{title}**\n\n" + "\n".join(bullets) for title, bullets in sections.items() if bullets]
    return _paragraphs(_markdown(docstring.description, thing.name), *lists)


def _bullet(label: str, text: str) -> str:
    return f"- {label}: {' '.join(_markdown(text).split())}"


def _field_defaults(thing: Definition) -> dict[str, str]:
    """By name, for a class that users create by passing its fields."""
    if not isinstance(thing.node, ast.ClassDef) or thing.name in ONLY_RETURNED or thing.module == _TELEMETRY:
        return {}
    inside = members(thing, _public_names())
    fields = [each for each in inside.values() if isinstance(each.node, ast.AnnAssign)]
    return {} if "__init__" in inside else {each.name: _field_default(each) for each in fields}


def _optional_arguments(thing: Definition) -> set[str]:
    """Those that default to None."""
    if isinstance(thing.node, ast.ClassDef):
        constructor = members(thing, _public_names()).get("__init__")
        return _optional_arguments(constructor) & _argument_names(thing) if constructor else set()
    if not _is_function(thing):
        return set()
    parameters = _parameters(thing.module, thing.node.args, _argument_names(thing))
    return {each.removesuffix("=None") for each in parameters if each.endswith("=None")}


def _argument_types(thing: Definition) -> dict[str, str]:
    """By name. A class takes the arguments of its ``__init__``, or else its fields."""
    if isinstance(thing.node, ast.ClassDef):
        constructor = members(thing, _public_names()).get("__init__")
        return _argument_types(constructor) if constructor else _attribute_types(thing)
    arguments = [each for each in ast.walk(thing.node.args) if isinstance(each, ast.arg) and each.annotation]
    return {each.arg: _type(thing.module, each.annotation) for each in arguments}


def _attribute_types(owner: Definition) -> dict[str, str]:
    types = {}
    for each in members(owner, _public_names()).values():
        if isinstance(each.node, ast.AnnAssign):
            types[each.name] = _type(each.module, each.node.annotation)
        elif _is_property(each):
            types[each.name] = _type(each.module, each.node.returns)
    return types


# Links


@functools.cache
def _addresses() -> dict[str, str]:
    """The page and heading of each public type, such as ``Hub``, and of its methods, such as ``Hub.send``."""
    errors, others = _errors_and_others()
    by_page = {"telemetry.md": exported(_TELEMETRY)}
    for file, (_, modules) in _MODULE_PAGES.items():
        by_page[file] = [each for name in modules for each in exported(f"zzol_relay.{name}")]
    by_page |= {"relay.md": [find("zzol_relay", "Relay")], "names.md": others, "errors.md": errors}

    found = {}
    for file, things in by_page.items():
        names = [each.name for each in things if each.name[0].isupper()]
        classes = [each for each in things if isinstance(each.node, ast.ClassDef)]
        names += [f"{each.name}.{method.name}" for each in classes for method in documented_methods(each)]
        found |= {name: f"{file}#{name.replace('.', '').lower()}" for name in names}
    return found


def _linked_type(module: str, kind: str) -> str:
    def linked(word: re.Match[str]) -> str:
        name = word[0].strip("'")
        # The hub has a Connection too.
        if name in _SQLALCHEMY_TYPES and find(module, name) is None:
            return f"[{name}]({_SQLALCHEMY}{_SQLALCHEMY_TYPES[name]})"
        return f"[{name}]({_addresses()[name]})" if name in _addresses() else word[0]

    # Sphinx would give 'ack' typographic quotes.
    kind = re.sub(r"'([a-z]\w*)'", r'`"\1"`', kind)
    kind = re.sub(r"'\w+'|[\w.]+", linked, kind)
    return kind.replace("float | str | timedelta", "[duration](../reference/settings.md#how-to-write-a-value)")


def _linked_prose(text: str, own_name: str) -> str:
    """Link the public names, and the paths of the manual's pages."""

    def linked_name(literal: re.Match[str]) -> str:
        name = literal[1].removesuffix("()")
        is_linked = name in _addresses() and name != own_name and name not in _SQLALCHEMY_TYPES
        return f"[{literal[0]}]({_addresses()[name]})" if is_linked else literal[0]

    def linked_page(path: re.Match[str]) -> str:
        page = (FOLDER.parent / path[1]).read_text(encoding="utf-8")
        title = page.partition("\n")[0].removeprefix("# ")
        return f"[{title}](../{path[1]}{path[2] or ''})"

    text = re.sub(r"`([^`]+)`", linked_name, text)
    return re.sub(r"(?<!\S)docs/([\w/-]+\.md)(#[\w-]+)?", linked_page, text)


# From reStructuredText to Markdown


def _code(code: str) -> str:
    return f"```python\n{code}\n```"


def _markdown(docstring: str, own_name: str = "") -> str:
    """Our docstrings use only ``literals``, lists, and indented code after two colons."""
    parts = re.split(r"::\n\n((?:(?: +.*)?(?:\n|$))+)", docstring)
    paragraphs = []
    for prose, code in zip(parts[::2], [*parts[1::2], ""], strict=True):
        # "For example::" keeps one colon, and "::" on a line of its own keeps none.
        keeps_colon = code and prose and not prose[-1].isspace()
        paragraphs.append(_linked_prose(prose.strip().replace("``", "`"), own_name) + (":" if keeps_colon else ""))
        if code:
            paragraphs.append(_code(textwrap.dedent(code).strip()))
    return _paragraphs(*paragraphs)


if __name__ == "__main__":
    for name, text in pages().items():
        (FOLDER / name).write_text(text, encoding="utf-8")
