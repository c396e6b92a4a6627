"""Makes docs/settings.md from ``Settings``: ``python -m tests.support.settings_page > docs/settings.md``."""

import ast
import dataclasses
import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from zzol_relay.settings import ENV_PREFIX, Settings

_PAGE = """# Settings

You can pass each setting to `Relay` (`Relay(engine, streams, poll_interval=1.0)`) or to `Settings.load(…)`, or set it
as an environment variable. Arguments override the environment. To keep a password out of the environment, write it into
a file and add `_FILE` to the variable's name: `ZZOL_DATABASE_URL_FILE=/run/secrets/url`. Unknown names and values out
of range are refused when the relay is created. Variables that Kubernetes sets for a service named `zzol-...`
(`ZZOL_RELAY_SERVICE_HOST`) are ignored.

`zzol-relay settings` shows the current values and where each one comes from. Passwords are masked.

## How to write a value

Arguments, variables and the [server's file](serve.md#configuration) take the same spellings, in any case.

| Kind | Examples |
|---|---|
| Duration | `0.5` (seconds), `500ms`, `90s`, `10m`, `1h30m`, `7d`, `2 weeks`, or a `timedelta` |
| Size | `4096` (bytes), `256KiB`, `4MB`. `MB` is 1,000,000 bytes; `MiB`, `Mi` and `M` are 1,048,576. |
| Integer | `10000`, `10_000`, `10,000` |
| Switch | `true`, `yes`, `on`, `1`; `false`, `no`, `off`, `0` |
| URL | see [Connections](connections.md) |

Quotes, a line end or a byte order mark around such a value do no harm. A key or password with them is accepted both
with and without them, and the log has a warning. Tokens are signed with the key as it is written.

## All settings

| Setting | Environment | Default | Values | Meaning |
|---|---|---|---|---|
"""
_AFTER = """
Some settings depend on each other. `dedup_window` must be longer than `poller_delay` and `claim_lease` together: an
event may be sent again in that time. `sequence_ttl` and `retention` must not be shorter than `dedup_window`.
`commit_wait` must be shorter than `poller_delay`.

A `Stream` has its own settings:

| Setting | Default | Meaning |
|---|---|---|
| `shards` | 1 | How many Redis keys share the load, up to 1024. [`reshard`](scaling.md) changes it later. |
| `retention` | 600 (10 min) | How long Redis keeps the events. 0 keeps them all. |
| `groups` | `false` | Redis keeps the events until all [consumers](consumers.md) have handled them. |
| `durable` | off | Clients get the recorded events that they have missed [from the database](durable.md). |
| `keep` | 0 | How long the database keeps the events, if that is longer than the setting `retention`. |

The database remembers `durable` and `keep`. A process that leaves them out does not change them.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Setting:
    """One row of the table."""

    name: str
    variable: str
    default: str
    values: str
    meaning: str


def markdown() -> str:
    """The text of docs/settings.md."""
    rows = [
        f"| `{each.name}` | `{each.variable}` | {each.default} | {each.values} | {each.meaning} |\n"
        for each in all_settings()
    ]
    return f"{_PAGE}{''.join(rows)}{_AFTER}"


def all_settings() -> Iterator[Setting]:
    """All settings, in the order of the code."""
    meanings = _docstrings(Settings)
    kinds = get_type_hints(Settings, include_extras=True)
    for field in msgspec.structs.fields(Settings):
        kind = kinds[field.name]
        yield Setting(
            field.name,
            f"{ENV_PREFIX}{field.name.upper()}",
            _default(field.default, _unit(kind)),
            _values(kind),
            meanings[field.name],
        )


def _docstrings(owner: type) -> dict[str, str]:
    """The docstring below each attribute. Python does not keep them, so this reads the source."""
    (body,) = ast.parse(textwrap.dedent(inspect.getsource(owner))).body
    assert isinstance(body, ast.ClassDef)
    found: dict[str, str] = {}
    name = ""
    for statement in body.body:
        if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            name = statement.target.id
        elif isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant) and name:
            text = " ".join(str(statement.value.value).split())
            found[name] = re.sub(r"``(.+?)``", r"`\1`", text).replace("|", "\\|")
            name = ""
    return found


def _meta(kind: Any) -> msgspec.Meta | None:
    return next((each for each in getattr(kind, "__metadata__", ()) if isinstance(each, msgspec.Meta)), None)


def _unit(kind: Any) -> str:
    meta = _meta(kind)
    return str((meta.extra or {}).get("unit", "")) if meta is not None else ""


def _values(kind: Any) -> str:
    if get_origin(kind) is Literal:
        return ", ".join(f"`{value}`" for value in get_args(kind))
    members = [each for each in get_args(kind) if each is not type(None)]
    if type(None) in get_args(kind) and len(members) == 1:
        return _values(members[0])
    meta = _meta(kind)
    plain = get_args(kind)[0] if meta is not None else kind
    name = {float: "number", int: "integer", str: "text", bool: "`true`, `false`"}[plain]
    if meta is None:
        return name
    if meta.pattern is not None:
        return f"`{meta.pattern}`".replace("|", "\\|")
    bounds = [(">", meta.gt), ("≥", meta.ge), ("<", meta.lt), ("≤", meta.le)]
    limits = ", ".join(f"{sign} {bound:.15g}" for sign, bound in bounds if bound is not None)
    return f"{_unit(kind) or name}, {limits}" if limits else name


def _default(value: Any, unit: str) -> str:
    if value is None or value == "":
        return "none"
    if not isinstance(value, int | float) or isinstance(value, bool):
        return f"`{str(value).lower() if isinstance(value, bool) else value}`"
    steps = {"s": ((86400, "d"), (3600, "h"), (60, "min")), "bytes": ((1 << 20, "MiB"), (1 << 10, "KiB"))}
    for size, name in steps.get(unit, ()):
        if value >= size and value % size == 0:
            return f"{value:.15g} ({value // size:g} {name})"
    return f"{value:.15g}"


if __name__ == "__main__":
    print(markdown(), end="")
