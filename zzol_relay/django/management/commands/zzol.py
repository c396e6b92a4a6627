"""``manage.py zzol``: run ``zzol-relay`` commands with Django's settings."""

from __future__ import annotations

import argparse
import functools
import os
import shlex
import sys
from collections.abc import Callable
from contextlib import redirect_stderr
from typing import Any

import msgspec
import typer
from django.core.management.base import BaseCommand
from sqlalchemy import Engine, event

from zzol_relay.cli.context import Options
from zzol_relay.cli.failures import exit_on_error
from zzol_relay.cli.program import app
from zzol_relay.django.advice import DJANGO_COMMANDS, RewritingStream, project_options, with_django_commands
from zzol_relay.django.config import alias_of, configs
from zzol_relay.django.databases import engine_of


class Command(BaseCommand):
    help = "Run a zzol-relay command with this project's settings, such as 'zzol status'. Run 'zzol' for a list."
    # Skip the system checks, because operators need this command most when something is broken.
    requires_system_checks = ()

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--database", help="Database alias to use. Default: the first one in ZZOL_RELAY.")
        parser.add_argument("arguments", nargs=argparse.REMAINDER, help="The command and its arguments.")

    def handle(self, *args: Any, **options: Any) -> None:
        program: Any = typer.main.get_command(app)
        # Remove the CLI's global options, which would load settings from outside Django.
        program.callback, program.params = None, []
        program.help = "Operate zzol-relay with the settings of this project."
        program.commands = {name: each for name, each in program.commands.items() if name in DJANGO_COMMANDS}
        with exit_on_error():
            reword = functools.partial(with_django_commands, program=_program(), options=project_options(options))
        _reword_help(program, reword)
        stderr: Any = RewritingStream(sys.stderr, reword)
        with redirect_stderr(stderr), exit_on_error():
            alias = alias_of(options["database"])
            engine = engine_of(alias)
            settings = msgspec.structs.replace(configs()[alias].settings, database_url=str(engine.url))
            # The commands create their own engines from this URL, which lacks the password and OPTIONS. Supply those by
            # temporarily attaching our connect listeners to all engines.
            listeners = tuple(engine.dialect.dispatch.do_connect)
            for listener in listeners:
                event.listen(Engine, "do_connect", listener)
            try:
                level = "debug" if options["verbosity"] > 1 else None
                given = Options(settings, level, False, reword=reword)
                program.main(options["arguments"] or ["--help"], "manage.py zzol", obj=given)
            except SystemExit as end:
                if end.code:
                    raise
            finally:
                for listener in listeners:
                    event.remove(Engine, "do_connect", listener)


def _program() -> str:
    """Return how Django was started, so that a suggested command can be pasted into the same terminal."""
    script = sys.argv[0] if sys.argv[1:2] == ["zzol"] else "manage.py"
    if os.path.basename(script) == "__main__.py":
        return "python -m django"
    return f"python {shlex.quote(script)}" if script.endswith(".py") else shlex.quote(script)


def _reword_help(command: Any, reword: Callable[[str], str]) -> None:
    command.help = command.help and reword(command.help)
    for subcommand in getattr(command, "commands", {}).values():
        _reword_help(subcommand, reword)
