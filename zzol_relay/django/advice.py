"""Replace the ``zzol-relay`` commands in a message with those that work in a Django project."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Mapping
from typing import Any, TextIO

from django.db import DEFAULT_DB_ALIAS

from zzol_relay.cli.entry import SECTIONS
from zzol_relay.django.config import alias_of

_NOT_HERE = ("serve", "init", "loadtest", "worker")
"""Commands that ``manage.py zzol`` omits, because they don't act on the project's outbox or have an equivalent."""

DJANGO_COMMANDS = {name for section in SECTIONS.values() for name in section}.difference(_NOT_HERE)
_COMMAND = re.compile(
    r"zzol-relay (?:"
    r"(?P<zzol_consumers>worker MODULE:NAME)"
    r"|(?P<zzol_worker>worker\b)"
    r"|(?P<migrate>migrate\b(?! --))"
    rf"|(?P<zzol>(?=(?:{'|'.join(sorted(DJANGO_COMMANDS))})(?![\w-]))))"
)


def with_django_commands(text: str, program: str, options: str) -> str:
    """Rewrite each command for ``program``, such as ``manage.py``. ``options`` follow the management command's name."""

    def rewrite(found: re.Match[str]) -> str:
        command = f"{program} {found.lastgroup} {options}".rstrip()
        return f"{command} " if found.lastgroup == "zzol" else command

    text = text.replace("adding MODULE:NAME if", "or 'zzol-relay worker MODULE:NAME' if")
    return _COMMAND.sub(rewrite, text)


def project_options(options: Mapping[str, Any]) -> str:
    """Return those of a management command's ``options`` that a suggested command must repeat."""
    given = {name: options.get(name) for name in ("settings", "pythonpath", "database")}
    # "migrate" defaults to the database "default", but our commands default to the first outbox.
    if not given["database"] and (first := alias_of(None)) != DEFAULT_DB_ALIAS:
        given["database"] = first
    return " ".join(f"--{name} {shlex.quote(value)}" for name, value in given.items() if value)


class RewritingStream:
    """Wraps stderr, where the commands write their notes, errors and logs, but never an event's data."""

    def __init__(self, stream: TextIO, rewrite: Callable[[str], str]) -> None:
        self._stream = stream
        self._rewrite = rewrite

    def write(self, text: str) -> int:
        # Click writes bytes to find out whether a stream is binary, and expects the stream's own error.
        self._stream.write(self._rewrite(text) if isinstance(text, str) else text)
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
