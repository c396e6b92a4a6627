"""The base class of the commands that run until they receive a signal."""

from __future__ import annotations

import logging
from argparse import ArgumentParser
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.threads import call_on_thread
from zzol_relay.base.errors import ConfigurationError, RelayError
from zzol_relay.base.log import get_logger
from zzol_relay.cli import logs
from zzol_relay.cli.failures import explain
from zzol_relay.cli.shutdown import run_until_stopped
from zzol_relay.consumers.monitoring.job_log import JOB_LOGGER
from zzol_relay.django.config import alias_of, configs
from zzol_relay.django.management.reloading import restart_on_change
from zzol_relay.django.relays import stop_relays
from zzol_relay.metrics import Metrics
from zzol_relay.probes import serve_probes

_log = get_logger("zzol_relay.cli")


class RunningCommand(BaseCommand):
    """Runs the relays from ``make_relays`` until SIGTERM or SIGINT. A second signal ends the process immediately."""

    _is_program = False

    def run_from_argv(self, argv: list[str]) -> None:
        self._is_program = True
        super().run_from_argv(argv)

    def make_relays(self, aliases: Sequence[str], options: dict[str, Any]) -> list[Relay]:
        raise NotImplementedError

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--database", help="Database alias to use. Default: every database with an outbox.")
        parser.add_argument("--probe-port", type=int, help="Serve /live, /ready, /status and /metrics on this port.")
        parser.add_argument(
            "--probe-host",
            default="127.0.0.1",
            help="Address for --probe-port. The probe endpoints have no authentication.",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        logs.reenable_our_loggers()
        if not logging.getLogger("zzol_relay").hasHandlers():
            logs.configure(("warning", "info", "debug", "debug")[options["verbosity"]], json=False)
        if options["verbosity"] > 1:
            # The project's LOGGING may have a higher level.
            logging.getLogger(JOB_LOGGER).setLevel(logging.DEBUG)
        try:
            aliases = [alias_of(options["database"])] if options["database"] else list(configs())
            relays = self.make_relays(aliases, options)
            with ExitStack() as probes:
                if options["probe_port"] is not None:
                    _serve_probes(relays, options["probe_host"], options["probe_port"], probes)
                run_until_stopped(
                    relays,
                    lambda: _start(relays),
                    lambda: _stop(relays),
                    watch=restart_on_change if options.get("reload") else None,
                    is_program=self._is_program,
                    survives_errors=bool(options.get("reload")),
                )
        except RelayError as error:
            code, text = explain(error)
            raise CommandError(text, returncode=code) from error


def _serve_probes(relays: Sequence[Relay], host: str, port: int, probes: ExitStack) -> None:
    if len(relays) > 1:
        raise ConfigurationError("--probe-port is for one outbox; choose it with --database")
    if not 0 <= port <= 65535:
        raise ConfigurationError("--probe-port must be from 0 to 65535")
    try:
        probes.callback(Metrics().attach(relays[0]).close)
    except ConfigurationError as error:
        _log.warning("/metrics is not served", extra={"reason": str(error)})
    probes.enter_context(serve_probes(relays[0], port, host))


def _start(relays: Sequence[Relay]) -> None:
    for relay in relays:
        # Don't restart a relay that a signal has already stopped.
        process_of(relay).start(restart=False)


def _stop(relays: Sequence[Relay]) -> None:
    # Stop the relays together, or one slow handler would use up the time of the other databases' consumers.
    others = []
    # If no thread can start, the last line stops the remaining relays.
    with suppress(RuntimeError):
        for relay in relays[1:]:
            others.append(call_on_thread(relay.stop, name="zzol-relay-stop"))
    try:
        relays[0].stop()
    finally:
        for stop in others:
            stop.result()
    # A handler may have started another database's relay by recording an event.
    stop_relays()
