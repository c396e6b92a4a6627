"""``zzol-relay worker``, plus the ``recover`` and ``cleanup`` commands, which run worker jobs on demand."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from importlib.util import find_spec
from typing import Annotated

import typer
from sqlalchemy.exc import SQLAlchemyError

from zzol_relay.app import Relay
from zzol_relay.app.internals import process_of
from zzol_relay.base.database.early_tables import CONVERT_FIRST, EARLY
from zzol_relay.base.database.migrate import current_revision, pending_revisions
from zzol_relay.base.errors import ConfigurationError, SchemaError
from zzol_relay.base.events.event import Event
from zzol_relay.base.log import get_logger
from zzol_relay.cli.application import RelayOnLoop, import_relay
from zzol_relay.cli.context import Options, make_relay, open_relay, options_of
from zzol_relay.cli.failures import explain
from zzol_relay.cli.shutdown import run_until_stopped
from zzol_relay.cli.worker_settings import with_worker_settings

_log = get_logger("zzol_relay.cli")

_STOP_TIMEOUT_SECONDS = 9.5


def worker(
    context: typer.Context,
    application: Annotated[
        str | None,
        typer.Argument(
            metavar="[MODULE:NAME]",
            help="Your Relay, such as game.consumers:relay, or its application or factory. Its consumers run too.",
        ),
    ] = None,
    probe_port: Annotated[
        int | None, typer.Option(min=0, max=65535, help="Serve /live, /ready, /status and /metrics on this port.")
    ] = None,
    probe_host: Annotated[
        str, typer.Option(help="Address for --probe-port. The probe endpoints have no authentication.")
    ] = "127.0.0.1",
) -> None:
    """Run the fallback scheduler, and optionally consumers.

    The fallback scheduler (the outbox poller) publishes events that weren't sent right after their commit. It also
    takes over events from dead workers, runs the daily cleanup, and records the recurring events of the --config file.
    You can run any number of workers. A worker starts and keeps running even if the database or Redis is unavailable,
    and resumes work as soon as they are back. It exits with code 4 if its startup check finds missing or outdated
    tables.

    To run consumers and webhooks too, specify your application. For example, "zzol-relay worker game.consumers:relay"
    imports game/consumers.py from the current folder, and runs that relay with the relay's own settings. Only the
    consumers that the module declares or imports will run.

    On SIGTERM or SIGINT, the worker finishes or releases the events in progress and exits with code 0. If that takes
    more than 9.5 seconds, for example because the database hangs, it exits with code 1. With an application, the limit
    is the relay's shutdown_timeout plus 1.5 seconds. A second signal ends the worker immediately.
    """
    options = options_of(context)
    options.start_logging("info")
    run: Callable[[], object]
    stop_within: float | None
    if application is None:
        relay = _relay_with_schedules(options) if options.file.get("recurring") else make_relay(options.settings)
        # If a signal has already stopped the relay, restart=False keeps this call from starting it.
        run = functools.partial(process_of(relay).start, restart=False)
        stop = relay.stop
        stop_within = _STOP_TIMEOUT_SECONDS
    else:
        relay = _relay_of(application, options)
        on_loop = RelayOnLoop(relay)
        run, stop = on_loop.run, on_loop.stop
        stop_within = None

    def check_and_run() -> None:
        _check_schema(relay)
        run()

    # Serve the probes while the relay starts, runs and stops.
    with nullcontext() if probe_port is None else _probes(relay, probe_host, probe_port):
        run_until_stopped([relay], check_and_run, stop, stop_within=stop_within)


def recover(context: typer.Context) -> None:
    """Release events whose worker has died. Workers do this automatically every 10 seconds."""
    options = with_worker_settings(options_of(context), "max_attempts")
    with open_relay(options) as relay:
        print(f"recovered {relay.recover()}")


def cleanup(
    context: typer.Context,
    retention: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="The outbox's retention period for this cleanup only, such as 2h."),
    ] = None,
) -> None:
    """Delete old events now. Workers do this automatically every day.

    This deletes expired published and discarded events, their inbox rows and other old rows, then prints the number of
    rows deleted. It uses the deployment's retention periods, and refuses shorter ones from the environment or a
    settings file.
    """
    with open_relay(options_of(context)) as relay:
        deleted = relay.cleanup(retention=retention)
    print("another process is cleaning up" if deleted is None else f"deleted {deleted}")


def _relay_with_schedules(options: Options) -> Relay:
    config = options.streams_in_file("recurring")
    used = {Event(schedule.channel, schedule.type).stream for schedule in config.recurring}
    relay = make_relay(options.settings, [config.streams[name] for name in used])
    for schedule in config.recurring:
        process_of(relay).add_schedule(schedule)
    # With streams, the relay would otherwise count as an application, which stays ready during an outage.
    process_of(relay).become_worker()
    return relay


def _relay_of(application: str, options: Options) -> Relay:
    unused = [f"--{name.replace('_', '-')}" for name in sorted(options.given)]
    if options.file:
        unused.append("--config")
    if unused:
        raise ConfigurationError(f"the application's relay has its own settings; remove {' and '.join(unused)}")
    relay = import_relay(application, example="game.consumers")
    process_of(relay).become_worker()
    if consumers := process_of(relay).consumers.declared:
        _log.info("running the application's consumers", extra={"consumers": ", ".join(consumers)})
    else:
        _log.warning(
            "the application has no consumers; if you expected some, import their modules in the module that"
            " you pass to the worker"
        )
    return relay


@contextmanager
def _probes(relay: Relay, host: str, port: int) -> Iterator[None]:
    from zzol_relay.metrics import Metrics
    from zzol_relay.probes import serve_probes

    with ExitStack() as probes:
        try:
            probes.callback(Metrics().attach(relay).close)
        except ConfigurationError as error:
            # If prometheus_client is installed, the error means that the application already has its own Metrics. Those
            # are served instead, so no warning is needed.
            if find_spec("prometheus_client") is None:
                _log.warning("/metrics is not served", extra={"reason": str(error)})
        probes.enter_context(serve_probes(relay, port, host))
        yield


def _check_schema(relay: Relay) -> None:
    engine = process_of(relay).engine
    try:
        fits = not pending_revisions(engine, relay.settings)
    except SQLAlchemyError as error:
        _log.warning("the database does not answer yet", extra={"error": explain(error)[1]})
        return
    if not fits and current_revision(engine, relay.settings) == EARLY:
        raise SchemaError(CONVERT_FIRST)
    if not fits:
        raise SchemaError("the relay's tables are missing or too old; run 'zzol-relay migrate'")
