"""Reads what users can rely on, one line for each thing. Run as a program, it prints the lines of the code it imports.

It starts no server, and connects to nothing.
"""

import argparse
import ast
import contextlib
import dataclasses
import enum
import importlib
import inspect
import re
import typing
from collections.abc import Iterable, Iterator
from pathlib import Path
from unittest import mock

import typer

import zzol_relay

MODULES = (
    "", ".dashboard", ".django", ".django.channels", ".django.testing", ".embedded", ".flask", ".hub", ".loadtest",
    ".metrics", ".migrations", ".probes", ".projections", ".socketio", ".sql_api", ".testing", ".tracing",
)  # fmt: skip
SPECIAL_METHODS = {"__enter__", "__aenter__", "__iter__", "__aiter__", "__len__", "__getitem__", "__call__"}
ONLY_RETURNED = {
    "AuditEntry", "Backlog", "Change", "Client", "ClientInfo", "ConsumerDeadLetter", "DirectEvent", "DrainSignal",
    "ErrorGroup", "EventHistory", "Finding", "Health", "Hub", "Member", "OutboxRecord", "Pause", "Player",
    "Projection", "RelayStatus", "Republished", "Retry", "StartedDatabase", "Subscription", "SubscriptionState",
}  # fmt: skip
"""Users get objects of these classes and never make one, so their constructors may change."""


class Undocumented(str):
    """A line that is true but no promise. It is not put on a new list, but it satisfies an old one."""


def read() -> list[str]:
    parts = (_modules, _relay, _telemetry, _settings, _metrics, _routes, _procedures, _messages, _programs, _django)
    return [line for part in parts for line in part()]


def broken(promised: Iterable[str], present: Iterable[str]) -> list[str]:
    """The promised lines that do not hold any more. A function or a command may change if every old call works."""
    present = set(present)
    lists = {line.partition("(")[0]: line for line in present if line.startswith(("def ", "async def ", "requires "))}

    def holds(line: str) -> bool:
        now = lists.get(line.partition("(")[0])
        if line in present or now is None:
            return line in present
        if line.startswith("requires "):
            return set(now.partition("(")[2][:-1].split()) <= set(line.partition("(")[2][:-1].split())
        return _takes_every_call(_signature(now), _signature(line))

    return [line for line in promised if not holds(line)]


def _signature(line: str) -> inspect.Signature:
    return inspect.signature(eval(f"lambda {line.partition('(')[2][:-1]}: None"))


def _takes_every_call(new: inspect.Signature, old: inspect.Signature) -> bool:
    """Try the shortest call, the longest one by position, and the longest one by name."""
    parameters = list(old.parameters.values())
    kinds = {each.kind for each in new.parameters.values()}
    if any(each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD) and each.kind not in kinds for each in parameters):
        return False
    single = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    required = [each for each in single if each.default is each.empty]
    either, only = inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.POSITIONAL_ONLY
    for given, by_position in ((required, either), (single, either), (single, only)):
        positional = [each.name for each in given if each.kind <= by_position]
        try:
            bound = new.bind(*positional, **{each.name: each.name for each in given if each.kind > by_position})
        except TypeError:
            return False
        if any(each.kind is either and bound.arguments.get(each.name) != each.name for each in given):
            return False
    return True


# Python


def _is_ours(thing: object) -> bool:
    return (getattr(thing, "__module__", None) or "").startswith("zzol_relay")


def _fields(cls: type) -> tuple[str, ...]:
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    return cls._fields if issubclass(cls, tuple) else getattr(cls, "__struct_fields__", ())


def _function(path: str, function: object, *, without_self: bool = False) -> str:
    parameters = [
        each.replace(annotation=each.empty, default=each.empty if each.default is each.empty else ...)
        for each in list(inspect.signature(function).parameters.values())[without_self:]
    ]
    text = str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")
    return f"{'async def' if inspect.iscoroutinefunction(function) else 'def'} {path}{text}"


def _members(path: str, cls: type) -> Iterator[str]:
    if issubclass(cls, enum.Enum):
        yield from (f"attribute {path}.{each.name} = {each.value!r}" for each in cls)
        return
    family = [base for base in cls.__mro__ if _is_ours(base)]
    names = {*_fields(cls), *(name for base in family for name in vars(base))}
    for base in family:
        with contextlib.suppress(OSError):
            names.update(re.findall(r"\bself\.(\w+)(?=[,:].* = | = )", inspect.getsource(base)))
    described = " ".join(base.__doc__ or "" for base in family)
    # The items of the sections "Args" and "Attributes".
    listed = re.findall(r"(?m)^ +(\w+)(?: \(.+?\))?: ", described)
    for name in names:
        found = inspect.getattr_static(cls, name, None)
        line = f"attribute {path}.{name}"
        if name.startswith("_"):
            yield from [line] * (name in SPECIAL_METHODS)
        elif name in _fields(cls):
            yield line
        elif inspect.isfunction(found) or isinstance(found, classmethod | staticmethod):
            line = _function(f"{path}.{name}", getattr(cls, name), without_self=inspect.isfunction(found))
            doc = inspect.getdoc(getattr(cls, name))
            yield line if doc and ":meta private:" not in doc else Undocumented(line)
        else:
            documented = name in listed or f"`{name}`" in described or (isinstance(found, property) and found.__doc__)
            yield line if documented or issubclass(cls, Exception) else Undocumented(line)


def _modules() -> Iterator[str]:
    for module in (importlib.import_module(f"zzol_relay{suffix}") for suffix in MODULES):
        for name in module.__all__:
            thing, path = getattr(module, name), f"{module.__name__}.{name}"
            yield f"name {path} = {thing}" if type(thing) is int else f"name {path}"
            if inspect.isfunction(thing):
                yield _function(path, thing)
            if not (inspect.isclass(thing) and _is_ours(thing)):
                continue
            yield from _members(path, thing)
            if issubclass(thing, Exception):
                bases = set(thing.__mro__[1:]) - set(Exception.__mro__)
                yield from (f"error {path} is a {base.__name__}" for base in bases)
            if not (name in ONLY_RETURNED or issubclass(thing, enum.Enum) or typing.Protocol in thing.__bases__):
                # An exception without a constructor of its own has no signature.
                with contextlib.suppress(ValueError):
                    yield _function(path, thing)
    plugin = importlib.import_module("zzol_relay.testing.plugin")
    yield from (f"fixture {name}" for name in vars(plugin) if name.startswith("zzol_"))


def _relay() -> Iterator[str]:
    """What only an object shows: ``relay.dead_letters`` and the like, and the routes of its dashboard."""
    settings = zzol_relay.Settings(redis_url="unix:///never/opened.sock")
    relay = zzol_relay.Relay("sqlite:////never/opened.db", settings=settings)
    try:
        for name, value in vars(relay).items():
            if not name.startswith("_"):
                yield f"attribute zzol_relay.Relay.{name}"
                if callable(value):
                    yield _function(f"relay.{name}", value)
                if value is not settings and _is_ours(type(value)):
                    yield from _members(f"relay.{name}", type(value))
        for route in relay.dashboard(no_auth=True).routes:
            for method in set(getattr(route, "methods", None) or ["GET"]) - {"HEAD"}:
                yield f"route dashboard {method} {re.sub('{.*?}', '{}', route.path)}"
    finally:
        relay.stop()


def _telemetry() -> Iterator[str]:
    for name, cls in vars(importlib.import_module("zzol_relay.telemetry")).items():
        if inspect.isclass(cls) and zzol_relay.TelemetryEvent in cls.__mro__[1:] and not name.startswith("_"):
            yield f"telemetry {name}"
            yield from (f"telemetry {name}.{field}" for field in _fields(cls))


# Settings, metrics, routes, SQL and messages


def _options(prefix: str, cls: type) -> Iterator[str]:
    types = typing.get_type_hints(cls)
    for name in _fields(cls):
        yield f"{prefix}{name}"
        if typing.get_origin(types[name]) is typing.Literal:
            yield from (f"{prefix}{name}={value}" for value in typing.get_args(types[name]))


def _strings(module: str, pattern: str) -> set[str]:
    """The string constants in the source of a module or package that match, for names that no table holds."""
    path = Path(importlib.import_module(module).__file__)
    files = path.parent.rglob("*.py") if path.name == "__init__.py" else [path]
    nodes = (node for file in files if file.parent.name != "demo" for node in ast.walk(ast.parse(file.read_bytes())))
    constants = (node.value for node in nodes if isinstance(node, ast.Constant))
    return {value for value in constants if isinstance(value, str) and re.fullmatch(pattern, value)}


def _settings() -> Iterator[str]:
    from zzol_relay.base.config.settings import ENV_PREFIX
    from zzol_relay.server.config import Config, ServedStream, ServerLimits

    yield from _options("setting ", zzol_relay.Settings)
    yield from (f"variable {ENV_PREFIX}{name.upper()}" for name in _fields(zzol_relay.Settings))
    yield from (f"variable {name}" for name in _strings("game_server", "GAME_(?!PARENT_)[A-Z_]*[A-Z]"))
    for section, cls in (("", Config), ("streams.*.", ServedStream), ("limits.", ServerLimits)):
        yield from _options(f"config {section}", cls)


def _metrics() -> Iterator[str]:
    from zzol_relay.metrics.families import METRICS

    for metric in METRICS:
        yield f"metric {metric.name} is a {metric.kind}"
        yield from (f"metric {metric.name} has the label {label}" for label in metric.labels)
    of_game = _strings("game_server", "game_(connections|rooms|races|loop_failures|[a-z]+_seconds|[a-z]+_total)")
    yield from (f"metric {name}" for name in of_game | _strings("zzol_relay.server", "zzol_api_[a-z_]+"))


def _routes() -> Iterator[str]:
    from zzol_relay.server.calls import REQUESTS

    for server, module in (("probes", "zzol_relay.probes"), ("serve", "zzol_relay.server"), ("game", "game_server")):
        yield from (f"route {server} {path}" for path in _strings(module, "/(?!proc/)[a-z][a-z./{}]+"))
    for method, body in REQUESTS.items():
        yield f"route serve POST /api/{method}"
        yield from (f"route serve POST /api/{method} takes {field}" for field in _fields(body))


def _procedures() -> Iterator[str]:
    for file in Path(zzol_relay.__file__).parent.rglob("*.sql"):
        source = file.read_text(encoding="utf-8")
        for name, parameters in re.findall(r"^CREATE PROCEDURE \$(?!copy)(\w+)\((.*)\)$", source, re.MULTILINE):
            yield f"procedure zzol_{name}({', '.join(each.rpartition(' ')[0] for each in parameters.split(', '))})"


def _messages() -> Iterator[str]:
    from game_server import messages
    from zzol_relay.hub.wire.protocol import Command

    yield from (f"message hub {name}" for name in _fields(Command) if name != "id")
    yield f"message game version {messages.VERSION}"
    for name, cls in vars(messages).items():
        if not name.startswith("_") and (tag := getattr(getattr(cls, "__struct_config__", None), "tag", None)):
            yield f"message game {tag}"


# Command lines


def _command(path: str, command: typing.Any) -> Iterator[str]:
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    required = []
    for each in command.params:
        names = [f"<{arguments.index(each) + 1}>"] if each in arguments else [*each.opts, *each.secondary_opts]
        required += names[:1] * each.required
        yield from (f"command {path} {name}" for name in names)
        yield from (f"command {path} {names[0]}={getattr(value, 'value', value)}" for value in _choices(each))
    yield f"requires {path} ({' '.join(required)})"
    for name, below in getattr(command, "commands", {}).items():
        yield from _command(f"{path} {name}", below)


def _choices(parameter: typing.Any) -> Iterable[object]:
    if hasattr(parameter, "type"):  # Older versions of typer.
        return getattr(parameter.type, "choices", None) or ()
    kind = parameter.type_descriptor.annotation
    if isinstance(kind, enum.EnumType):
        return kind
    return typing.get_args(kind) if typing.get_origin(kind) is typing.Literal else ()


def _programs() -> Iterator[str]:
    from loadtest import bench, cli
    from zzol_relay.cli import program

    yield from _command("zzol-relay", typer.main.get_command(program.app))
    yield from _command("loadtest", typer.main.get_command(cli.app))
    yield from (f"command loadtest bench <1>={name}" for name in bench.BENCHMARKS)
    for name in ("game_server", "game_server.demo"):
        # The parser exists only inside main(), which is stopped before it does anything.
        stop = mock.patch.object(argparse.ArgumentParser, "parse_args", autospec=True, side_effect=InterruptedError)
        with stop as parse, contextlib.suppress(InterruptedError):
            importlib.import_module(f"{name}.__main__").main([])
        actions = [each for each in parse.call_args.args[0]._actions if each.help != argparse.SUPPRESS]
        yield f"requires {name} ({' '.join(each.option_strings[0] for each in actions if each.required)})"
        for action in actions:
            yield from (f"command {name} {flag}" for flag in action.option_strings)
            yield from (f"command {name} {action.option_strings[0]}={value}" for value in action.choices or ())


def _django() -> Iterator[str]:
    """The keys of ``ZZOL_RELAY`` that are no settings of a relay, and the commands of ``manage.py``."""
    from django.core.management import BaseCommand, find_commands, load_command_class

    from zzol_relay.cli import program
    from zzol_relay.django import config, management
    from zzol_relay.django.advice import DJANGO_COMMANDS

    yield from (f"setting ZZOL_RELAY {key}" for key in config._OWN_KEYS)
    of_django = {action.dest for action in BaseCommand().create_parser("", "")._actions}
    for name in find_commands(management.__path__[0]):
        yield f"command manage.py {name}"
        if not name.startswith("zzol"):
            continue  # It extends a command of Django, whose flags are not ours to promise.
        parser = load_command_class("zzol_relay.django", name).create_parser("", name)
        actions = [each for each in parser._actions if each.dest not in of_django]
        required = [each.option_strings[0] for each in actions if each.required and each.option_strings]
        yield f"requires manage.py {name} ({' '.join(required)})"
        for action in actions:
            yield from (f"command manage.py {name} {flag}" for flag in action.option_strings or ["<1>"])
    commands = typer.main.get_command(program.app).commands
    yield from (f"command manage.py zzol <1>={name}" for name in commands if name in DJANGO_COMMANDS)


if __name__ == "__main__":
    print(*sorted({line for line in read() if not isinstance(line, Undocumented)}), sep="\n")
