"""Makes docs/reference/settings.md from the code: ``python -m docs.generators.settings_page``."""

import ast
import dataclasses
import inspect
import re
import textwrap
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from docs.generators.api_source import ROOT
from zzol_relay.base.config.settings import DEFAULT_WAKE_INTERVAL, Settings
from zzol_relay.hub import Limits
from zzol_relay.server.config import ServerLimits

PATH = ROOT / "docs/reference/settings.md"

_PAGE = """# Settings

<!-- Made by docs/generators/settings_page.py. Change that file, or the docstrings of Settings and Limits. -->

## Where a setting comes from

A setting comes from the first of these that has it:

1. an argument, as in `Relay(engine, streams, poll_interval=1.0)` or `Settings.load(…)`, or an option of `zzol-relay`
2. its environment variable, which is `ZZOL_` and the name in capitals: `ZZOL_REDIS_URL`. To read a secret from a file,
   add `_FILE` to the variable's name: `ZZOL_DATABASE_URL_FILE=/run/secrets/url`.
3. for `zzol-relay`, the [file of `--config`](../running/serve.md#configuration)
4. the default

[`zzol-relay settings`](cli.md#see-the-settings) shows the current values and their sources. Unknown names and values
out of range are refused when the relay is created. Variables that Kubernetes sets for a service named `zzol-...`
(`ZZOL_RELAY_SERVICE_HOST`) are ignored.

Most settings belong to one process. The retentions and a few others are
[deployment-wide](deployment-settings.md), so you set them only in your application.

## How to write a value

Arguments, variables and the file take the same spellings, in small or capital letters.

| Kind | Examples |
|---|---|
| Duration | `0.5` (seconds), `500ms`, `90s`, `10m`, `1h30m`, `7d`, `2 weeks`, or a `timedelta` |
| Size | `4096` (bytes), `256KiB`, `4MB`. `MB` is 1,000,000 bytes; `MiB` and `Mi` are 1,048,576. |
| Integer | `10000`, `10_000`, `10,000` |
| Switch | `true`, `yes`, `on`, `1`; `false`, `no`, `off`, `0` |
| URL | see [Connections](../running/connections.md) |

On this page, durations are in seconds and sizes in bytes. Each number must be above 0, unless its row says otherwise.

Every duration in the Python API takes the same forms, and every moment also takes a `datetime` with a time zone.
A duration must be finite, except that `math.inf` means "no limit" for a retention, for `max_delay`, and for the wait
of a single call, such as the `timeout` of `relay.request()`.

A value that could mean two things is refused:

| Instead of | Write |
|---|---|
| `6M` | `6m` for minutes, or `180d` for months |
| `20.000` | `20000`, or `20` |
| `7` as a retention or as `keep` | `7d`, or `7s` |
| `1.30h` | `1h30m` |
| `1M` as a size | `1MiB`, or `1MB` |

Quotes, a line end or a byte order mark around such a value do no harm, but a key or password with them is refused.
Files must be UTF-8. A file that holds a secret may have a byte order mark and end in a newline.

## Settings of a relay

Some durations depend on each other, such as `dedup_window` and `retention`. If they do not fit, the relay does not
start, and its error names the rule.
{settings}
## Streams

Give these to `Stream("room", ...)`, or write them under `[streams.NAME]`. In the file, a stream also has
[rules for clients](../clients/rules.md), such as `subscribe` and `publish`.

| Setting | Default | Meaning |
|---|---|---|
| `shards` | 1 | How many Redis keys share the stream, up to 1024. [`reshard`]({reshard}) changes it later. |
| `retention` | 600 (10 min) | How long Redis keeps the events. 0 keeps them all. |
| `groups` | `false` | Redis keeps the events until all [consumers](../guides/consumers.md) have handled them. |
| `durable` | off | Clients get the recorded events that they have missed [from the database](../clients/recovery.md). |
| `keep` | 0 | How long the database keeps the events, if that is longer than its own and the relay's `retention`. |

All but `shards` are [deployment-wide](deployment-settings.md). A process that leaves them out
does not change them.

## Limits of the hub

Give these to `relay.hub(..., limits=Limits(...))`, or write them under `[limits]`. They have no variables.
[The client protocol](client-protocol.md#errors) explains the codes.

{hub}
## Limits of the HTTP API

`zzol-relay serve` also takes these under `[limits]`.

{api}"""

_TOPICS = {
    "database_url": "Servers and names",
    "mode": "Events",
    "commit_wait": "Publishing",
    "max_attempts": "Retries and backoff",
    "retention": "Retention and cleanup",
    "dedup_window": "Deduplication and data loss",
    "redis_timeout": "Redis, direct events and guards",
    "http_transports": "Clients without a WebSocket",
    "dashboard_password": "Dashboard",
    "api_key": "Authentication and keys",
    "database_pool": "The process",
    "consumer_name": "Consumers",
}
"""The heading that begins at each of these settings."""

_API_LIMITS = {
    "api_body": "Size of a request's body. A larger one gets HTTP 413. `max_payload_bytes` limits the data in it.",
    "api_calls": "Calls that run at once. Further ones get HTTP 429.",
    "api_channels": "Channels of a broadcast, and commands of a batch. More give error 106. Longer results are cut.",
    "http_timeout": "Time to send a request. After it, the connection is closed.",
}


def markdown() -> str:
    """The text of docs/reference/settings.md."""
    hub = _docstrings(Limits)
    return _PAGE.format(
        settings=_settings(),
        reshard="../running/maintenance.md#resharding",
        hub=_limits(dataclasses.fields(Limits), hub),
        api=_limits([each for each in dataclasses.fields(ServerLimits) if each.name not in hub], _API_LIMITS),
    )


def _settings() -> str:
    meanings, kinds = _docstrings(Settings), get_type_hints(Settings, include_extras=True)
    topics: dict[str, list[tuple[str, ...]]] = {}
    topic = ""
    for field in msgspec.structs.fields(Settings):
        name, kind = field.name, kinds[field.name]
        topic = _TOPICS.get(name, topic)
        row = (f"`{name}`", _default(field.default, _unit(kind)), _values(kind), meanings[name])
        topics.setdefault(topic, []).append(row)
    header = ("Setting", "Default", "Values", "Meaning")
    return "".join(f"\n### {topic}\n\n{_table(header, rows)}" for topic, rows in topics.items())


def _limits(fields: Any, meanings: dict[str, str]) -> str:
    rows: list[tuple[str, ...]] = []
    for field in fields:
        # No count is a multiple of 1024.
        default = _default(field.default, "bytes" if isinstance(field.default, int) else "")
        rows.append((f"`{field.name}`", default, meanings[field.name]))
    return _table(("Limit", "Default", "Meaning"), rows)


def _table(header: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    """A cell gets the first paragraph of a meaning. The other paragraphs become a note below the table."""
    table = _header(*header)
    notes = ""
    for name, *cells, meaning in rows:
        summary, *details = meaning.split("\n\n")
        if details:
            summary += " See below."
            notes += f"- **{name}**: {' '.join(details)}\n"
        table += _row(name, *cells, summary)
    return f"{table}\n{notes}" if notes else table


def _header(*names: str) -> str:
    return f"{_row(*names)}{'|---' * len(names)}|\n"


def _row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |\n"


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
            paragraphs = str(statement.value.value).split("\n\n")
            text = "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)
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
        return str((meta.extra or {})["example"])
    # The page says once that numbers are above 0.
    bounds = [(">", meta.gt or None), ("≥", meta.ge), ("<", meta.lt), ("≤", meta.le)]
    limits = ", ".join(f"{sign} {bound:.15g}" for sign, bound in bounds if bound is not None)
    unit = {"s": "duration", "bytes": "size"}.get(_unit(kind), name)
    return f"{unit} {limits}" if limits else unit


def _default(value: Any, unit: str) -> str:
    # Writing the value of DEFAULT_WAKE_INTERVAL is not the same as leaving the setting out.
    if value is None or value == "" or value is DEFAULT_WAKE_INTERVAL:
        return "none"
    if not isinstance(value, int | float) or isinstance(value, bool):
        return f"`{str(value).lower() if isinstance(value, bool) else value}`"
    steps = {"s": ((86400, "d"), (3600, "h"), (60, "min")), "bytes": ((1 << 20, "MiB"), (1 << 10, "KiB"))}
    for size, name in steps.get(unit, ()):
        if value >= size and value % size == 0:
            return f"{value:.15g} ({value // size:g} {name})"
    return f"{value:.15g}"


if __name__ == "__main__":
    PATH.write_text(markdown(), encoding="utf-8")
