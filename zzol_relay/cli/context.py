"""Helpers shared by the commands: common options, the confirmation prompt and relay setup."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

import typer

from zzol_relay.app import Relay
from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.config.settings_file import require_variables
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.cli import logs

if TYPE_CHECKING:
    from zzol_relay.server.config import Config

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
    """The contents of the ``--config`` file."""
    reword: Callable[[str], str] = str
    """Adapts the commands in a piece of advice to the program that is running, such as ``manage.py``."""

    def start_logging(self, default_level: str) -> None:
        """Log to stderr. ``--log-level`` overrides ``default_level``."""
        logs.configure(self.log_level or default_level, json=self.log_json)

    def streams_in_file(self, *more_keys: str) -> Config:
        """Load only the file's streams and ``more_keys``. The other keys may use variables that only servers have."""
        from zzol_relay.server.config import load_config

        require_variables([self.file.get(name) for name in ("streams", *more_keys)])
        names = self.file.keys() & {"streams", "webhooks", *more_keys}
        values = {name: self.file[name] for name in names}
        if isinstance(webhooks := values.get("webhooks"), dict):
            # A webhook matters here only because its stream needs consumer groups.
            values["webhooks"] = {
                name: {key: table[key] for key in table.keys() & {"stream", "url"}}
                if isinstance(table, dict)
                else table
                for name, table in webhooks.items()
            }
        return load_config(values, {})


def options_of(context: typer.Context) -> Options:
    options = context.obj
    assert isinstance(options, Options)
    return options


@contextmanager
def open_relay(options: Options) -> Iterator[Relay]:
    """Yield an unstarted relay that connects on first use, and close it afterward.

    If the block succeeds, remind the user of any active pauses.
    """
    relay = make_relay(options.settings)
    options.start_logging("warning")
    try:
        yield relay
        for pause in relay.pauses.list():
            logs.notify_user(f"{pause}. To lift it: {pause.resume_command}")
    finally:
        relay.stop()


def make_relay(settings: Settings, streams: Iterable[Stream] = ()) -> Relay:
    """Create a relay that is a worker. Raise ``ConfigurationError`` if a URL is missing or invalid."""
    if not settings.database_url:
        raise ConfigurationError(
            "no database URL: use --database-url, ZZOL_DATABASE_URL, database_url in the --config file,"
            " or ZZOL_DATABASE_URL_FILE"
        )
    return Relay(settings.database_url, streams, settings=settings, worker=True)


def confirm(question: str, yes: bool) -> None:
    """Ask for confirmation unless ``yes`` is set. Exit with code 1 if declined, or 2 if there is no terminal."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise typer.BadParameter("there is no terminal to ask for confirmation; add --yes")
    typer.confirm(question, abort=True)
