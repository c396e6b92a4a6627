"""``manage.py zzol_consumers``."""

from __future__ import annotations

import functools
from argparse import ArgumentParser
from collections.abc import Sequence
from typing import Any

from django.utils.module_loading import autodiscover_modules

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.django.consumers import declared
from zzol_relay.django.management.reloading import run_with_reloads
from zzol_relay.django.management.running import RunningCommand
from zzol_relay.django.relays import new_relay


class Command(RunningCommand):
    help = (
        "Run the consumers and tasks in each app's consumers.py until SIGTERM or SIGINT. Processes divide each stream's"
        " shards among themselves, so a stream with one shard keeps only one process busy."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("names", nargs="*", metavar="NAME", help="Names of the consumers to run. Default: all.")
        parser.add_argument("--reload", action="store_true", help="Restart when the code changes. For development.")
        super().add_arguments(parser)

    def execute(self, *args: Any, **options: Any) -> None:
        # This includes the system checks, which import the consumers and may therefore fail after an edit.
        command = functools.partial(super().execute, *args, **options)
        if options.get("reload"):
            run_with_reloads(command)
        else:
            command()

    def make_relays(self, aliases: Sequence[str], options: dict[str, Any]) -> list[Relay]:
        autodiscover_modules("consumers")
        known = [name for name, (alias, _) in declared.items() if alias in aliases]
        if not known:
            raise ConfigurationError("there are no consumers; declare them with @consumer in consumers.py of an app")
        relays: dict[str, Relay] = {}
        for name in dict.fromkeys(options["names"] or known):
            if name not in known:
                raise ConfigurationError(f"there is no consumer {name!r}; choose from: {', '.join(known)}")
            alias, consumer = declared[name]
            if alias not in relays:
                relays[alias] = new_relay(alias)
            process_of(relays[alias]).consumers.declare(consumer)
        return list(relays.values())
