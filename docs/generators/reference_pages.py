"""Generates the reference of commands, metrics and error codes: ``python -m docs.generators.reference_pages``.

commands.md is made as a whole. The other pages are written by hand, except for the tables between two comments.
"""

import ast
import inspect
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import IntEnum
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec
import typer.main
from typer.models import ArgumentInfo

from docs.generators.api_source import ROOT, find, members
from zzol_relay.base.config.settings import _SERVER_VARIABLES, Settings
from zzol_relay.cli.entry import SECTIONS
from zzol_relay.cli.program import app
from zzol_relay.hub.wire.codes import CloseCode, ErrorCode, UnsubscribeCode
from zzol_relay.metrics.collector import Metrics
from zzol_relay.metrics.families import METRICS, Metric

FOLDER = ROOT / "docs" / "reference"

_BLOCK = re.compile(r"(?ms)(^<!-- Made by docs/generators/reference_pages\.py: ([\w ]+) -->\n).*?(^<!-- End -->)")

_Row = tuple[str, str, str]
"""The name of a parameter, its default and its meaning."""

_COMMANDS = """# Commands and options

<!-- Made by python -m docs.generators.reference_pages. Change the help texts in zzol_relay/cli, and run it again. -->

This page lists every command, argument and option of `zzol-relay`. Each command also has `-h` and `--help`.
[The command line](cli.md) has examples, explains the output, and lists the
[exit codes](cli.md#exit-codes).

## Global options

These options stand before the command, as in `zzol-relay --config relay.toml status`. An option
[overrides its environment variable](settings.md#where-a-setting-comes-from).

{options}
`--install-completion` installs tab completion for your shell, and `--show-completion` prints its script.

## Shared options

These options stand after the command. Each command below names those that it has.

{shared}"""

_MIN_COMMANDS_OF_A_SHARED_OPTION = 3

_EXPLAINED_BY_A_GUIDE = {"worker", "serve", "dashboard", "loadtest", "check", "settings", "reshard"}
"""Their guides say everything that follows the first paragraph of their help texts."""

_GUIDES = {
    "init": "[Start a deployment](cli.md#start-a-deployment)",
    "migrate": "[Migrations](../running/migrations.md)",
    "sql-api": "[Record events in SQL](../guides/sql.md#install)",
    "check": "[What check looks at](cli.md#what-check-looks-at)",
    "settings": "[See the settings](cli.md#see-the-settings)",
    "schema": "[Typed events](../guides/typed-events.md#typescript)",
    "worker": "[The worker](../running/worker.md), and [Name your application](cli.md#name-your-application)",
    "serve": "[The server](../running/serve.md)",
    "dashboard": "[The dashboard](../running/dashboard.md)",
    "loadtest": "[Load tests and fault injection](../guides/loadtest.md)",
    "status": "[Status and search](cli.md#status-and-search), and [Findings](metrics.md#findings)",
    "find": "[Status and search](cli.md#status-and-search)",
    "dead-letters": "[Dead-letter queues (DLQ)](../running/dashboard.md#dead-letter-queues-dlq)",
    "retries": "[Retries](cli.md#retries)",
    "pause": "[Pause and resume](cli.md#pause-and-resume)",
    "republish": "[Republish after data loss in Redis](cli.md#republish-after-data-loss-in-redis)",
    "dismiss-loss": "[The runbook RedisLostData](../operations.md#redislostdata)",
    "undone": "[The runbook UndoneEvents](../operations.md#undoneevents), and [Undone events](cli.md#undone-events)",
    "database-restored": "[Failovers and restores](../running/failovers.md#tell-the-relay-of-a-restore)",
    "reshard": "[Resharding](../running/maintenance.md#resharding)",
    "cleanup": "[The daily cleanup](../running/retention.md#the-daily-cleanup)",
    "recurring": "[Recurring events](events.md#recurring-events)",
    "forget-per-user": "[Private data](../clients/private-data.md#rename-the-field-or-remove-the-rule)",
}
"""Where the manual explains each command."""

_METRIC_TABLES = {
    "outbox": ("outbox", "scheduled"),
    "direct events": ("direct", "request", "requests", "guard"),
    "subscriptions": ("subscription",),
    "consumers": ("consumer",),
    "clients": ("hub", "backend", "api"),
}
"""The words after ``zzol_`` that put a metric into each table. The table "process" has all others."""

_METRIC_NOTES = {
    "zzol_outbox_backlog": "The statuses are `PENDING`, `IN_PROGRESS` and `DEAD_LETTER`.",
    "zzol_outbox_oldest_unpublished_age_seconds": "With over 100,000 events, it may be too low.",
    "zzol_outbox_commit_wait_seconds": "They wait for up to `commit_wait`.",
    "zzol_outbox_restored": "The poller or `republish` has sent them.",
    "zzol_outbox_cleaned_up": "`table` is the name without the prefix.",
    "zzol_consumer_handler_seconds": "Failed calls and replays count too. Missing for webhooks.",
    "zzol_consumer_dead_letters": "Missing if there are none.",
    "zzol_consumer_trimmed_after_seconds": "0 means never, as it [should be](../operations.md#streamtrimmedbytime)"
    " while a stream has consumers.",
    "zzol_consumer_lag_entries": "Missing if Redis cannot tell.",
    "zzol_hub_closed": "`reason` is the name of a [close code](client-protocol.md#close-codes), or `left` if the client"
    " or its network ended it.",
    "zzol_hub_callback_seconds": "`callback` is `subscribe`, `snapshot`, `unsubscribe`, `publish`, `rpc`, `send` or"
    " `render`.",
    "zzol_backend_failures": "[Backend errors](../clients/backend.md#backend-errors-and-timeouts) lists the reasons.",
    "zzol_api_calls": "See [the codes](http-api.md#errors). Only `serve` has it.",
    "zzol_last_publish_timestamp_seconds": "Here `path` can also be `direct`.",
    "zzol_redis_unverified_age_seconds": "Such an event is published, but no worker has found it in Redis yet.",
    "zzol_worker_heartbeat_age_seconds": "Workers of a retired Redis do not count.",
}
"""What the page says after a metric's help text, which is short because every scrape carries it."""

_CODE_IN_TEXT = re.compile(
    r"""
    ["'](?P<quoted>zzol-relay\ [^"']+)["']
    | '(?P<value>[^'\s]+)'
    | (?P<plain>
        zzol-relay\ (?:serve|--)[^\n]*  # a command that ends its paragraph
        | CALL\ \w+\([^)]*\)
        | (?<![\w-])--[a-z][a-z-]*
        | \w*_\w+(?:\(\)|=\w+)? | \w+\((?:player)?\) | \w+=\w+
        | <\w+> | \{\w+\} | \w+@[\w:]*\w
    )""",
    re.VERBOSE,
)
"""Help texts have no markup. These parts of them are code."""


def pages() -> dict[Path, str]:
    """The text that each page should have."""
    return {
        FOLDER / "commands.md": commands(),
        FOLDER / "metrics.md": filled_in(FOLDER / "metrics.md", metric_tables()),
        FOLDER / "client-protocol.md": filled_in(FOLDER / "client-protocol.md", code_tables()),
    }


def filled_in(path: Path, tables: dict[str, str]) -> str:
    """The page, with each table between its two comments."""
    text = path.read_text(encoding="utf-8")
    places = sorted(block[2] for block in _BLOCK.finditer(text))
    assert places == sorted(tables), f"{path.name} needs one place for each of {sorted(tables)}"
    return _BLOCK.sub(lambda block: f"{block[1]}\n{tables[block[2]]}\n{block[3]}", text)


def commands() -> str:
    """The text of commands.md, in the order of ``zzol-relay --help``."""
    program: Any = typer.main.get_command(app)
    counts = Counter(_all_rows("", program))
    frequent = [row for row, count in counts.items() if count >= _MIN_COMMANDS_OF_A_SHARED_OPTION]
    # A command names a shared option by its flag, so a flag can have only one shared meaning.
    flags = Counter(row[0] for row in frequent)
    shared = sorted(row for row in frequent if row[0].startswith("`--") and flags[row[0]] == 1)
    parts = [_COMMANDS.format(options=_list(_rows("", program)), shared=_list(shared))]
    for title, names in SECTIONS.items():
        parts.append(f"## {title}\n")
        for name in names:
            parts += _command(name, program.commands[name], shared)
    return "\n".join(parts)


def _all_rows(path: str, command: Any) -> Iterator[_Row]:
    if command.hidden:
        return
    yield from _rows(path, command)
    for name, below in getattr(command, "commands", {}).items():
        yield from _all_rows(f"{path} {name}".strip(), below)


def _command(path: str, command: Any, shared: list[_Row]) -> Iterator[str]:
    if command.hidden:
        return
    below = getattr(command, "commands", {})
    parameters = list(_parameters(command))
    words = [_usage(each, info) for each, _, info in parameters if isinstance(info, ArgumentInfo) or each.required]
    if any(not isinstance(info, ArgumentInfo) and not each.required for each, _, info in parameters):
        words.append("[OPTIONS]")
    yield f"{'#' * (3 + path.count(' '))} {path}\n"
    yield f"`{' '.join(['zzol-relay', path, *words, *(['COMMAND'] if below else [])])}`\n"
    paragraphs = inspect.cleandoc(command.help).split("\n\n")
    yield from (f"{_markdown(each)}\n" for each in (paragraphs[:1] if path in _EXPLAINED_BY_A_GUIDE else paragraphs))
    if path in _GUIDES:
        yield f"More: {_GUIDES[path]}.\n"
    rows = _rows(path, command)
    if own := [row for row in rows if row not in shared]:
        yield _list(own)
    if flags := [re.findall(r"--[\w-]+", row[0])[0] for row in rows if row in shared]:
        yield f"[Shared options](#shared-options): `{'`, `'.join(flags)}`.\n"
    for name in sorted(below):
        yield from _command(f"{path} {name}", below[name], shared)


def _parameters(command: Any) -> Iterator[tuple[Any, Any, Any]]:
    """Each visible parameter, with the type and the ``Option`` or ``Argument`` of its annotation.

    Types and help texts come from the annotations, because each version of Typer represents them differently.
    """
    hints = get_type_hints(inspect.unwrap(command.callback), include_extras=True) if command.callback else {}
    # Arguments come first.
    for parameter in sorted(command.params, key=lambda each: each.opts[0].startswith("-")):
        # Typer adds the options for shell completion itself.
        if parameter.name in hints:
            kind, info = get_args(hints[parameter.name])
            if not info.hidden:
                yield parameter, kind, info


def _usage(parameter: Any, info: Any) -> str:
    if not isinstance(info, ArgumentInfo):
        return f"{parameter.opts[0]} {info.metavar or 'TEXT'}"
    return _argument(parameter, info) if parameter.required else f"[{_argument(parameter, info)}]"


def _argument(parameter: Any, info: Any) -> str:
    return (info.metavar or parameter.name.upper()).strip("[]") + ("..." if parameter.nargs == -1 else "")


def _rows(path: str, command: Any) -> list[_Row]:
    if command.callback is None:
        return []
    signature = inspect.signature(inspect.unwrap(command.callback))
    settings = {field.name: field.default for field in msgspec.structs.fields(Settings)}
    rows = []
    for parameter, kind, info in _parameters(command):
        if path.endswith(" discard") and parameter.name in ("wait", "out_of_order", "with_older"):
            continue  # A discard shares its function with another command, and refuses these options.
        assert info.help, f"{parameter.name} of zzol-relay {path} has no help text"
        meaning, _, described_default = info.help.partition(" Default: ")
        default = signature.parameters[parameter.name].default
        # The option of cleanup applies to one run, unlike the setting of the same name.
        is_setting = (path, parameter.name) != ("cleanup", "retention")
        if default is None and is_setting:
            default = settings.get(parameter.name)
        if isinstance(info, ArgumentInfo):
            name = f"`{_argument(parameter, info)}`"
        else:
            value = "" if kind is bool else f" {info.metavar or _value(kind)}"
            name = ", ".join(f"`{flag}{value}`" for flag in (*parameter.opts, *parameter.secondary_opts))
        shown_default = _markdown(described_default.removesuffix(".")) or _default(default)
        variable = _variable(path, parameter.name, info) if is_setting else ""
        rows.append((name, shown_default, _markdown(meaning) + _bounds(info) + variable))
    return rows


def _value(kind: Any) -> str:
    if get_origin(kind) is Literal:
        return "|".join(get_args(kind))
    if get_args(kind):
        return _value(get_args(kind)[0])
    return {int: "INTEGER", float: "NUMBER", str: "TEXT"}[kind]


def _default(value: Any) -> str:
    if value is inspect.Parameter.empty:
        return "required"
    if value is None or value is False or value == "":
        return ""
    return f"{value:g}" if isinstance(value, int | float) else f"`{value}`"


def _bounds(info: Any) -> str:
    if info.min is not None and info.max is not None:
        return f" From {info.min:,} to {info.max:,}."
    bounds = (("least", info.min), ("most", info.max))
    return "".join(f" At {word} {bound:,}." for word, bound in bounds if bound is not None)


def _variable(path: str, name: str, info: Any) -> str:
    """The relay reads the variables of settings itself, so Typer does not know them."""
    known = {*Settings.__struct_fields__, *(_SERVER_VARIABLES if path == "serve" else ())}
    # A repeatable option is in the singular, and its variable in the plural.
    variable = info.envvar or next((f"ZZOL_{each.upper()}" for each in (name, f"{name}s") if each in known), None)
    return f" Variable: `{variable}`." if variable and variable not in info.help else ""


def metric_tables() -> dict[str, str]:
    """The tables of metrics.md."""
    shared = re.findall(r'"(zzol_\w+)", \(', inspect.getsource(Metrics._read_backlog))
    rows: dict[str, list[tuple[str, ...]]] = {name: [] for name in (*_METRIC_TABLES, "process")}
    notes = dict(_METRIC_NOTES)
    for metric in (*METRICS, _api_calls()):
        table = next((name for name, words in _METRIC_TABLES.items() if metric.name.split("_")[1] in words), "process")
        name = f"{metric.name}_total" if metric.kind == "counter" else metric.name
        meaning = [_markdown(metric.help), notes.pop(metric.name, ""), "**Shared.**" if metric.name in shared else ""]
        rows[table].append((f"`{name}`", metric.kind, ", ".join(metric.labels), " ".join(filter(None, meaning))))
    assert not notes, f"these metrics do not exist: {list(notes)}"
    return {name: _table(("Metric", "Type", "Labels", "Meaning"), each) for name, each in rows.items()}


def _api_calls() -> Metric:
    """``serve`` creates this counter itself."""
    source = (ROOT / "zzol_relay/server/api.py").read_text(encoding="utf-8")
    calls = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    (counter,) = (call for call in calls if ast.unparse(call.func) == "Counter")
    name, text, labels = map(ast.literal_eval, counter.args)
    return Metric(name, "counter", text, labels)


def code_tables() -> dict[str, str]:
    """The tables of client-protocol.md."""
    errors = [(str(code.value), meaning) for code, meaning in _meanings(ErrorCode)]
    errors.append(
        ("400–1999", 'Your own codes: from `RefusedError("not your turn", 409)`, or from an `error` of your backend.')
    )
    ends = [
        (str(code.value), meaning, "resubscribes" if code >= 2500 else "does not resubscribe")
        for code, meaning in _meanings(UnsubscribeCode)
    ]
    closes = [
        (str(code.value), f"`{code.name.lower()}`", meaning, "yes" if 3000 <= code < 3500 else "no")
        for code, meaning in _meanings(CloseCode)
    ]
    closes.append(("4000–4499", "`application`", "Your own codes.", "yes"))
    closes.append(("4500–4999", "`application`", "Your own codes.", "no"))
    return {
        "error codes": _table(("Code", "Meaning"), errors),
        "unsubscribe codes": _table(("Code", "Meaning", "The client"), ends),
        "close codes": _table(("Code", "Name", "Meaning", "The client reconnects"), closes),
    }


def _meanings(codes: type[IntEnum]) -> Iterator[tuple[IntEnum, str]]:
    """Each code with the docstring below it."""
    defined = members(find(codes.__module__, codes.__name__), set())
    for code in codes:
        assert defined[code.name].docstring, f"{codes.__name__}.{code.name} has no docstring"
        yield code, " ".join(defined[code.name].docstring.split()).replace("``", "`")


def _markdown(text: str) -> str:
    return _CODE_IN_TEXT.sub(lambda found: f"`{found[found.lastgroup]}`", " ".join(text.split()))


def _list(rows: Iterable[_Row]) -> str:
    def label(name: str, default: str) -> str:
        if not default:
            return name
        return f"{name} (required)" if default == "required" else f"{name} (default: {default})"

    return "".join(f"- {label(name, default)}: {meaning}\n" for name, default, meaning in rows)


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |\n" for row in (head, *rows)]
    return "".join([lines[0], f"{'|---' * len(head)}|\n", *lines[1:]]).replace("|  |", "| |")


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text, encoding="utf-8")
