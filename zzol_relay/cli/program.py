"""The ``zzol-relay`` entry point, with its global options and command list."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from typer.core import TyperGroup

from zzol_relay.base.config.settings_file import load_settings, read_file
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.cli import logs
from zzol_relay.cli.blocks import app as blocks
from zzol_relay.cli.check import check
from zzol_relay.cli.context import Options
from zzol_relay.cli.dashboard import dashboard
from zzol_relay.cli.database_restored import database_restored
from zzol_relay.cli.dead_letters import app as dead_letters
from zzol_relay.cli.failures import exit_on_error
from zzol_relay.cli.find import find
from zzol_relay.cli.forget_per_user import forget_per_user
from zzol_relay.cli.init import init
from zzol_relay.cli.loadtest import loadtest
from zzol_relay.cli.migrate import migrate
from zzol_relay.cli.pause import pause, resume
from zzol_relay.cli.recurring import app as recurring
from zzol_relay.cli.republish import dismiss_loss, republish
from zzol_relay.cli.reshard import reshard
from zzol_relay.cli.retries import app as retries
from zzol_relay.cli.schema import print_schema
from zzol_relay.cli.serve import serve
from zzol_relay.cli.settings import settings
from zzol_relay.cli.sql_api import app as sql_api
from zzol_relay.cli.status import status
from zzol_relay.cli.undone import app as undone
from zzol_relay.cli.worker import cleanup, recover, worker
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

_SECTIONS = {
    "Set up": ("init", "migrate", "sql-api", "check", "settings", "schema"),
    "Run": ("worker", "serve", "dashboard", "loadtest"),
    "See and solve problems": ("status", "find", "dead-letters", "retries", "pause", "resume", "blocks"),
    "After Redis or the database has lost data": ("republish", "dismiss-loss", "undone", "database-restored"),
    "Maintenance": ("reshard", "recover", "cleanup", "recurring", "forget-per-user"),
}
"""The commands as ``--help`` lists them."""


class _Program(TyperGroup):
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """List the commands in sections. Typer's own grouping requires ``rich``, which is slow to load."""
        name_width = max(len(name) for names in _SECTIONS.values() for name in names)
        help_width = formatter.width - name_width - 4
        for title, names in _SECTIONS.items():
            # Django's "manage.py zzol" has only some of the commands.
            present = [name for name in names if name in self.commands]
            if not present:
                continue
            rows = [(name.ljust(name_width), self.commands[name].get_short_help_str(help_width)) for name in present]
            with formatter.section(title):
                formatter.write_dl(rows)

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
app.command("init")(init)
app.command("migrate")(migrate)
app.add_typer(sql_api, name="sql-api")
app.command("worker")(worker)
app.command("serve")(serve)
app.command("dashboard")(dashboard)
app.command("loadtest")(loadtest)
app.command("check")(check)
app.command("status")(status)
app.command("pause")(pause)
app.command("resume")(resume)
app.add_typer(blocks, name="blocks")
app.command("database-restored")(database_restored)
app.command("reshard")(reshard)
app.add_typer(retries, name="retries")
app.add_typer(dead_letters, name="dead-letters")
app.add_typer(undone, name="undone")
app.command("find")(find)
app.command("republish")(republish)
app.command("dismiss-loss")(dismiss_loss)
app.command("recover")(recover)
app.command("cleanup")(cleanup)
app.add_typer(recurring, name="recurring")
app.command("forget-per-user")(forget_per_user)
app.command("settings")(settings)
app.command("schema")(print_schema)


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
    with exit_on_error():
        app(prog_name="zzol-relay")
