"""What several commands share: options, the confirmation prompt, and the relay that they work with."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated, Any

import typer

from zzol_relay.app import Relay
from zzol_relay.base.config.settings import Settings
from zzol_relay.base.config.settings_file import misplaced
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.cli import logs

Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]


@dataclasses.dataclass(frozen=True, slots=True)
class Options:
    """The validated settings and the log options. ``given`` names the settings that came from the command line."""

    settings: Settings
    log_level: str | None
    log_json: bool
    given: frozenset[str] = frozenset()
    file: Mapping[str, Any] = dataclasses.field(default_factory=dict, repr=False)
    """The values in the file of ``--config``."""

    def start_logging(self, default_level: str) -> None:
        """Log to stderr. ``--log-level`` overrides ``default_level``."""
        logs.configure(self.log_level or default_level, json=self.log_json)


def options_of(context: typer.Context) -> Options:
    options = context.obj
    assert isinstance(options, Options)
    return options


def warn_of_misplaced(file: Mapping[str, Any]) -> None:
    """Warn of misplaced settings in the file. ``serve`` refuses them instead."""
    for warning in misplaced(file):
        logs.notify_user(warning)


@contextmanager
def open_relay(options: Options) -> Iterator[Relay]:
    """A relay that is not started: it connects on first use, and is closed at the end.

    After the command, it reminds you of what is paused.
    """
    relay = make_relay(options.settings)
    options.start_logging("warning")
    try:
        yield relay
        for pause in relay.pauses.list():
            logs.notify_user(f"{pause}. To lift it: {pause.resume_command}")
    finally:
        relay.stop()


def make_relay(settings: Settings) -> Relay:
    """A relay without streams of its own. Raises ``ConfigurationError`` if a URL is missing or wrong."""
    if not settings.database_url:
        raise ConfigurationError(
            "no database URL: use --database-url, ZZOL_DATABASE_URL, database_url in the file of --config,"
            " or ZZOL_DATABASE_URL_FILE"
        )
    return Relay(settings.database_url, settings=settings, worker=True)


def confirm(question: str, yes: bool) -> None:
    """Ask for confirmation, unless ``yes``. Exits with 1 if the answer is no, and with 2 if there is no terminal."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise typer.BadParameter("there is no terminal to ask for confirmation; add --yes")
    typer.confirm(question, abort=True)
