"""The ``zzol-relay`` entry point, with its global options and command list."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from typer.core import TyperGroup

from zzol_relay.base.config.settings_file import load_settings, read_file
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.cli import logs
from zzol_relay.cli.failures import exit_on_error
from zzol_relay.version import __version__

_HELP = """Operate zzol-relay: create its tables, run workers, monitor and troubleshoot.

Each setting comes from an option below, the ZZOL_<NAME> environment variable, the file named by ZZOL_<NAME>_FILE, or
the --config file. Use a file or variable for passwords, because command lines are visible to every user on the machine.

\b
Exit codes:
  0  done
  1  failed, or nothing found
  2  wrong usage or settings
  3  the database or Redis is unavailable
  4  the tables are missing or too old: run "zzol-relay migrate"
"""

SECTIONS = {
    "Set up": {
        "init": "Generate a configuration, keys and deployment files.",
        "migrate": "Create or update the relay's tables.",
        "sql-api": "Manage the stored procedures.",
        "check": "Check how MySQL and Redis are set up.",
        "settings": "Show the current settings and their sources.",
        "schema": "Print JSON Schema for your declared events and inputs.",
    },
    "Run": {
        "worker": "Run the fallback scheduler, and optionally consumers.",
        "serve": "Run the standalone server for a backend in any language.",
        "dashboard": "Serve the dashboard until SIGTERM or SIGINT.",
        "loadtest": "Run a load test with simulated players.",
    },
    "See and solve problems": {
        "status": "Show problems, the backlog and all processes.",
        "find": "Show an event's history, or search for events.",
        "dead-letters": "List, replay and discard dead letters.",
        "retries": "List, retry and discard events that are failing.",
        "pause": "Pause a consumer, a stream's publishing, or everything.",
        "resume": "Resume a consumer, a stream, or everything.",
        "blocks": "List, add and lift blocks (bans) of users.",
    },
    "After Redis or the database has lost data": {
        "republish": "Republish lost events that no worker could repair.",
        "dismiss-loss": "Stop reporting events that Redis has lost.",
        "undone": "Manage sent events whose commits were lost.",
        "database-restored": "Report a database restore or a lossy failover.",
    },
    "Maintenance": {
        "reshard": "Change a stream's shard count while the application runs.",
        "recover": "Release events whose worker has died.",
        "cleanup": "Delete old events now.",
        "recurring": "List and retire recurring events.",
        "forget-per-user": "Forget the unused names of a stream's per_user field.",
    },
}
"""The commands as ``--help`` lists them, without importing them. Each summary is the first line of a docstring."""


class _Program(TyperGroup):
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """List the commands in sections. Typer's own grouping requires ``rich``, which is slow to load."""
        name_width = max(len(name) for summaries in SECTIONS.values() for name in summaries)
        for title, summaries in SECTIONS.items():
            # Django's "manage.py zzol" has only some of the commands. A plain --help has imported none of them.
            present = [name for name in summaries if name in self.commands or not self.commands]
            if not present:
                continue
            with formatter.section(title):
                formatter.write_dl([(name.ljust(name_width), summaries[name]) for name in present])

    def invoke(self, ctx: Any) -> Any:
        """Run the command. If an option belongs before the command name, say what to write."""
        try:
            return super().invoke(ctx)
        except Exception as error:
            # Typer does not export NoSuchOption.
            name = getattr(error, "option_name", None)
            option = next((each for each in self.params if name in each.opts), None)
            if option is None or type(error).__name__ != "NoSuchOption":
                raise
            usage = name if getattr(option, "is_flag", False) else f"{name} {option.metavar or 'VALUE'}"
            raise ConfigurationError(
                f"put {name} before the command: zzol-relay {usage} {ctx.invoked_subcommand} ..."
            ) from None


app = typer.Typer(
    cls=_Program,
    help=_HELP,
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _version(wanted: bool) -> None:
    if wanted:
        print(f"zzol-relay {__version__}")
        raise typer.Exit


@app.callback()
def configure(
    context: typer.Context,
    config: Annotated[Path | None, typer.Option(metavar="FILE", help="Read settings from this TOML file.")] = None,
    database_url: Annotated[str | None, typer.Option(help="SQLAlchemy URL of the database with the outbox.")] = None,
    redis_url: Annotated[str | None, typer.Option(help="URL of Redis.")] = None,
    table_prefix: Annotated[str | None, typer.Option(help="Prefix of the relay's tables.")] = None,
    schema: Annotated[str | None, typer.Option(help="The database that holds the tables.")] = None,
    key_prefix: Annotated[str | None, typer.Option(help="Prefix of the relay's Redis keys.")] = None,
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"] | None,
        typer.Option(
            case_sensitive=False, help="Log level. Default: info for worker, serve and dashboard, else warning."
        ),
    ] = None,
    log_json: Annotated[bool, typer.Option("--log-json", help="Log one JSON object per line.")] = False,
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Validate the settings for the command."""
    from zzol_relay.cli.context import Options

    if log_json:
        # Configure logging now, because loading the settings may log warnings before the command sets its log level.
        logs.configure(log_level or "warning", json=True)
        context.with_resource(logs.capture_warnings_and_errors())
    options = {
        "database_url": database_url,
        "redis_url": redis_url,
        "table_prefix": table_prefix,
        "schema": schema,
        "key_prefix": key_prefix,
    }
    given = {name: value for name, value in options.items() if value is not None}
    file = read_file(config)
    # serve and loadtest also need keys, but reload the settings themselves to include their own key options.
    needs_keys = context.invoked_subcommand in ("dashboard", "settings")
    loaded = load_settings(file, given, needs_keys=needs_keys)
    context.obj = Options(loaded, log_level, log_json, frozenset(given), file)


def main() -> None:
    """Run the program with ``sys.argv``. This always raises ``SystemExit``."""
    # The commands import most of the library.
    if sys.argv[1:] not in (["--help"], ["-h"], ["--version"]):
        import zzol_relay.cli.program  # noqa: F401 - adds the commands
    with exit_on_error():
        app(prog_name="zzol-relay")
