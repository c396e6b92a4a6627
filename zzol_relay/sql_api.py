"""Install stored procedures for recording events from any language: ``CALL zzol_record(channel, type, json)``.

These functions read their settings from the environment unless you pass ``settings``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Literal

import msgspec
from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

from zzol_relay.base.config.settings import Settings, Stream, by_name
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.database.connections.errors import is_missing_table, is_outage, is_retryable
from zzol_relay.base.database.connections.url import backend_of
from zzol_relay.base.database.migrate import schema_lock
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.layouts import LayoutStore
from zzol_relay.base.errors import ConfigurationError, SchemaError
from zzol_relay.base.log import get_logger
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.base.requirements.server_requirements import Check
from zzol_relay.outbox.sql.procedure_script import installation_script
from zzol_relay.outbox.sql.procedures import Fault, Procedures, StreamRow

__all__ = ["install", "problems"]

_log = get_logger("zzol_relay.database")

_INSTALL_TIMEOUT_SECONDS = 90.0
"""Timeout for each installation statement. The server's lock wait timeout expires first."""
_NO_STREAM = "the procedures need at least one stream: --stream NAME"
_NOT_IN_SQLITE = "SQLite has no stored procedures; use MySQL or MariaDB"


def install(
    engine: Engine | AsyncEngine | str,
    streams: Iterable[Stream] = (),
    *,
    change: bool = False,
    settings: Settings | None = None,
) -> list[str]:
    """Create or update the procedures and register ``streams`` with them. Return a list of the changes made.

    Run this after ``migrate``, and always as the same database user, because the procedures run with that user's
    privileges. It's safe to run at any time, even from several processes at once: applications that call the procedures
    keep working and keep their grants. Procedures installed by a newer release are left unchanged.

    A shard count set by ``zzol-relay reshard`` takes precedence over the one in ``streams``.

    Raises ``ConfigurationError`` if a stream is already registered with a different shard count or ``key_prefix``,
    unless you pass ``change=True``. Raises ``SchemaError``, with repair instructions, if the installed procedures fail
    a test call.
    """
    settings = settings or Settings.load()
    declared = by_name(streams)
    streams = _with_deployed_shards(engine, settings, declared.values(), LayoutStore.resharded)
    for stream in streams:
        if (shards := declared[stream.name].shards) != stream.shards:
            fix = f"set the number of shards to {stream.shards}, or run 'zzol-relay reshard {stream.name} {shards}'"
            about = {"stream": stream.name, "shards": stream.shards, "declared": shards, "fix": fix}
            _log.warning(
                "a stream is declared with a different number of shards than the deployment uses; the procedures keep"
                " the deployment's number of shards",
                extra=about,
            )
    wanted = {stream.name: _row(stream, settings) for stream in streams}
    with _procedures(engine, settings, lock=True) as procedures:
        known = procedures.streams()
        if not known and not wanted:
            raise ConfigurationError(_NO_STREAM)
        for name, row in wanted.items():
            if not change and (difference := _key_mismatch(name, row, known)):
                raise ConfigurationError(
                    f"{difference}. If you mean it, run 'zzol-relay sql-api install --change' with the same streams."
                    " To change the shards of a stream that has had events, run 'zzol-relay reshard' instead"
                )
        done = procedures.install()
        for name, row in wanted.items():
            if known.get(name) != row:
                procedures.write_stream(name, row)
                done.append(f"{'changed' if name in known else 'added'} the stream {name}")
        if faults := _faults(procedures, min(known | wanted), streams):
            raise faults[0].as_error()
        if faults is None:
            _log.warning("could not test the stored procedures; run 'zzol-relay check' as a user that may call them")
        if doubt := procedures.restore_warning():
            _log.warning("calls of the procedures may fail", extra={"reason": doubt.found, "fix": doubt.steps})
        for each in procedures.weaknesses():
            _log.warning("the procedures should be replaced", extra={"reason": str(each)})
        return done


def script(streams: Iterable[Stream], settings: Settings) -> str:
    """Return the script that ``zzol-relay sql-api install --sql`` prints, without connecting to the database."""
    if settings.database_url and backend_of(settings.database_url) == "sqlite":
        raise ConfigurationError(_NOT_IN_SQLITE)
    rows = {name: _row(stream, settings) for name, stream in by_name(streams).items()}
    if not rows:
        raise ConfigurationError(_NO_STREAM)
    return installation_script(Tables(settings.table_prefix, settings.schema), rows)


def problems(
    engine: Engine | AsyncEngine | str, streams: Iterable[Stream] = (), *, settings: Settings | None = None
) -> list[str]:
    """Return any problems with the procedures, or with how ``streams`` are registered with them.

    If the database user is allowed to call the procedures, this also tests them in a transaction that it rolls back.
    """
    return [str(each) for each in find_faults(engine, streams, settings or Settings.load())]


def find_faults(engine: Engine | AsyncEngine | str, streams: Iterable[Stream], settings: Settings) -> list[Fault]:
    """Like ``problems``, but returns ``Fault`` objects, because ``zzol-relay serve`` tolerates some of them."""
    streams = _with_deployed_shards(engine, settings, streams, LayoutStore.resharded)
    with _procedures(engine, settings) as procedures:
        known = procedures.streams()
        if not known:
            return [Fault("the procedures are not installed")]
        unknown = [f"the procedures do not know the stream {each.name}" for each in streams if each.name not in known]
        faults = _faults(procedures, min(known), streams) or ()
        return [*faults, *map(Fault, unknown), *map(Fault, _differences(streams, known, settings))]


def check(settings: Settings, running: Iterable[Stream], engine: Engine | None = None) -> Check:
    """Check the procedures for ``zzol-relay check``. ``running`` lists the streams declared by running processes."""
    source = engine or settings.database_url
    running = _with_deployed_shards(source, settings, running, LayoutStore.shards)
    with _procedures(source, settings) as procedures:
        known = procedures.streams()
        if not known:
            return Check("procedures", "ok", "not installed; only other languages need them")
        failures = procedures.faults(min(known))
        weaknesses = procedures.weaknesses()
        doubt = procedures.restore_warning()
    if wrong := [*(failures or ()), *map(Fault, _differences(running, known, settings))]:
        return _as_check("fail", wrong)
    if doubt:
        return _as_check("warn", [doubt, *weaknesses])
    if weaknesses:
        return _as_check("warn", weaknesses)
    if failures is None:
        fix = f"grant EXECUTE on {settings.table_prefix}record to this user"
        return Check("procedures", "warn", "not tried: they are missing, or this user may not call them", fix)
    return Check("procedures", "ok", f"they work for the streams {', '.join(sorted(known))}")


def _with_deployed_shards(
    engine: Engine | AsyncEngine | str,
    settings: Settings,
    streams: Iterable[Stream],
    read: Callable[[LayoutStore], Mapping[str, int]],
) -> list[Stream]:
    """Return copies of ``streams``, overriding their shard counts with any that ``read`` finds in the database."""
    shards: Mapping[str, int] = {}
    database = Database(engine, settings)
    try:
        shards = read(LayoutStore(database))
    except (DBAPIError, SchemaError) as error:
        # Fall back to the declared counts: the user who owns the procedures isn't required to have access to the table.
        if is_outage(error):
            raise
    finally:
        database.dispose()
    return [msgspec.structs.replace(each, shards=shards.get(each.name, each.shards)) for each in streams]


def _faults(procedures: Procedures, test_stream: str, streams: list[Stream]) -> list[Fault] | None:
    """Test the procedures on a registered stream. Return their faults, or None if they can't be called.

    The position procedure is tested only if one of ``streams`` is durable, since other streams don't use it.
    """
    faults = procedures.faults(test_stream)
    if not faults and any(each.durable for each in streams):
        # Not every backend reads positions, so a missing grant may be intentional. ``weaknesses`` still reports it.
        failing = [each for each in procedures.position_faults() if not each.is_lost_grant]
        return failing or faults
    return faults


def _as_check(verdict: Literal["warn", "fail"], faults: list[Fault]) -> Check:
    install = "run 'zzol-relay sql-api install' as the owner of the procedures; see docs/running/migrations.md"
    steps = faults[0].steps or install
    return Check("procedures", verdict, "; ".join(each.found for each in faults), steps)


def _row(stream: Stream, settings: Settings) -> StreamRow:
    return StreamRow(stream_keys(settings.key_prefix, stream.name, stream.shards), settings.max_payload_bytes)


def _differences(streams: Iterable[Stream], known: Mapping[str, StreamRow], settings: Settings) -> Iterator[str]:
    for stream in streams:
        row = _row(stream, settings)
        if difference := _key_mismatch(stream.name, row, known):
            yield difference
        elif (limit := known.get(stream.name, row).max_payload_bytes) != row.max_payload_bytes:
            yield f"the procedures allow {limit} bytes in the stream {stream.name}, not {row.max_payload_bytes}"


def _key_mismatch(name: str, row: StreamRow, known: Mapping[str, StreamRow]) -> str:
    keys = known.get(name, row).keys
    if len(keys) != len(row.keys):
        return f"the procedures know the stream {name} with shards={len(keys)}, not {len(row.keys)}"
    return "" if keys == row.keys else f"the procedures write the stream {name} to {keys[0]}, not to {row.keys[0]}"


@contextmanager
def _procedures(engine: Engine | AsyncEngine | str, settings: Settings, *, lock: bool = False) -> Iterator[Procedures]:
    # A procedure keeps the sql_mode and character set of the connection that created it. Use one of the relay's own
    # connections, where both are known.
    database = Database(
        engine, msgspec.structs.replace(settings, database_timeout=_INSTALL_TIMEOUT_SECONDS) if lock else settings
    )
    if database.is_sqlite:
        raise ConfigurationError(_NOT_IN_SQLITE)
    try:
        with database.engine.connect() as connection, schema_lock(connection, settings) if lock else nullcontext():
            yield Procedures(connection, database.tables)
    except DBAPIError as error:
        if is_missing_table(error):
            raise database.not_migrated() from error
        if lock and is_retryable(error):
            raise SchemaError(
                "a transaction that called the stored procedures is still open; try again later"
            ) from error
        raise
    finally:
        database.dispose()
