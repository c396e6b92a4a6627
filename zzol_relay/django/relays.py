"""Manage this process's relays, one per database that has an outbox. Each relay starts on first use.

Nothing starts while Django is loading, because servers may fork afterward and most management commands don't need a
relay.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import connections

from zzol_relay import app
from zzol_relay.app.forks import detect_fork
from zzol_relay.app.internals import process_of
from zzol_relay.base.background.executors import is_application_running
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.log import get_logger
from zzol_relay.base.private_access import call_before_exit
from zzol_relay.base.reporting.observers import Observers
from zzol_relay.django.config import LAYER_BACKEND, Config, alias_of, configs, forget_configs, layer_streams
from zzol_relay.django.databases import engine_of, is_real_database_in_tests, is_test_in_memory
from zzol_relay.django.discovery import discover_consumers
from zzol_relay.django.live_server import live_server_id
from zzol_relay.django.private import in_tests
from zzol_relay.tracing import traced
from zzol_relay.typed.declarations import EventTypes

if TYPE_CHECKING:
    from zzol_relay.app import Relay
    from zzol_relay.testing.redis.keys import LeftoverKeys

_log = get_logger("zzol_relay")


class _CachedRelay(NamedTuple):
    """A cached relay and the configuration it was created from.

    ``name`` is the database's NAME setting, which Django changes when tests begin and in each parallel test process.
    """

    relay: Relay
    config: Config
    name: object
    has_test_database: bool


event_types = EventTypes()
"""The project's declared event types. Each relay adopts the types for its own streams."""

relay_listeners: list[Callable[[str, Relay], None]] = []
"""Callbacks registered by ``testing``. They are called with the database alias and each new relay."""

_relays: dict[str, _CachedRelay] = {}
_locks: dict[tuple[int, str], Any] = {}
_is_exiting = False
_has_warned_of_exit = False


def get_relay(using: str | None = None) -> app.Relay:
    """Return this process's relay for the ``using`` database, which defaults to the first one in ``ZZOL_RELAY``.

    This doesn't start the relay. Raises ``ConfigurationError`` if the setting is invalid.
    """
    return _current(alias_of(using)).relay


def new_relay(using: str | None = None, *, worker: bool | None = None) -> Relay:
    """Stop this process's relay and replace it with a new one. ``worker`` overrides the configured value."""
    alias = alias_of(using)
    with _lock("make"):
        return _make(configs()[alias], worker).relay


def running_relay(alias: str) -> Relay:
    """Return the relay, starting it if ``autostart`` is on. Startup blocks briefly if a server is unavailable."""
    detect_fork()
    relay, config, *_ = _current(alias)
    if config.autostart and (process_of(relay).is_new or _lock(f"start {alias}").locked()) and _may_start(alias):
        # Import before locking, so that a slow import doesn't make other threads record ahead of the announcement.
        discover_consumers(alias)
        _start(relay, _lock(f"start {alias}"))
    if _is_exiting and config.autostart and not process_of(relay).is_running():
        _warn_of_exit()
    return relay


def stop_relays(**signal: object) -> None:
    """Stop all relays in this process."""
    for cached in tuple(_relays.values()):
        cached.relay.stop()


def reset_relays() -> None:
    """Stop and discard all relays, so that they are recreated from the current settings on next use."""
    stop_relays()
    for cached in tuple(_relays.values()):
        if cached.has_test_database:
            _forget_values_of_test(cached)
    _relays.clear()
    forget_configs()


def _forget_values_of_test(cached: _CachedRelay) -> None:
    """Delete the settings that a test has stored in the database.

    The relay writes them on its own connection, so they would survive the ``TestCase`` rollback and leak into the next
    test.
    """
    database = process_of(cached.relay).database
    effective_settings = database.effective_settings
    may_have_stored = bool(
        effective_settings.stored or effective_settings.to_store() or effective_settings.renewed_pending()
    )
    if may_have_stored:
        from zzol_relay.testing.sql import forget_stored_values

        forget_stored_values(database)


def update_declarations() -> None:
    """Apply newly declared event types to the relays that already exist."""
    with _lock("make"):
        for cached in _relays.values():
            _declare_types(cached.relay)


def _declare_types(relay: Relay) -> None:
    for stream in event_types.events.keys() & relay.streams.keys():
        process_of(relay).event_types.declare(stream, event_types.models_of(stream))


def _current(alias: str) -> _CachedRelay:
    config = configs()[alias]
    if (cached := _if_current(config)) is None:
        with _lock("make"):
            # Check again, because another thread may have loaded the setting and created the relay in the meantime.
            config = configs()[alias]
            cached = _if_current(config) or _make(config, None)
    return cached


def _if_current(config: Config) -> _CachedRelay | None:
    cached = _relays.get(config.database)
    name = connections.settings[config.database]["NAME"]
    return cached if cached is not None and cached.config == config and cached.name == name else None


def _make(config: Config, worker: bool | None) -> _CachedRelay:
    alias = config.database
    if alias in _relays:
        _relays.pop(alias).relay.stop()
    relay = app.Relay(
        engine_of(alias),
        config.streams.values(),
        settings=config.settings,
        observers=config.observers,
        worker=config.worker if worker is None else worker,
    )
    _declare_types(relay)
    process_of(relay).consumers_not_run = functools.partial(discover_consumers, alias)
    for schedule in config.recurring:
        process_of(relay).add_schedule(schedule)
    if in_tests():
        from zzol_relay.django.clocks import clock_of_test
        from zzol_relay.testing.consuming import consumer_checks

        # Tests must not depend on the time of day.
        process_of(relay).declared_schedules.are_enabled = False
        process_of(relay).clock = functools.partial(clock_of_test, alias)
        consumer_checks[relay] = functools.partial(_refuse_missing_consumers, alias)
    if config.has_test_prefix:
        _leftover_keys(os.getpid()).add(relay, is_shared=config.autostart and live_server_id() is not None)
    for stream in layer_streams():
        process_of(relay).adapter_streams.add_adapter(stream, LAYER_BACKEND)
    for listener in tuple(relay_listeners):
        listener(alias, relay)
    has_test_database = in_tests() and not is_real_database_in_tests(alias)
    cached = _relays[alias] = _CachedRelay(relay, config, connections.settings[alias]["NAME"], has_test_database)
    return cached


def validate(config: Config) -> None:
    """Raise the errors that creating the relay would. To save most imports, this builds only the parts that refuse."""
    from zzol_relay.base.redis.connections.cluster import Servers

    if config.recurring:
        # Only a relay's recorder can validate the events.
        get_relay(config.database)
        return
    Database(engine_of(config.database), config.settings, allow_memory=True)
    Servers(config.settings.redis_url, timeout=config.settings.redis_timeout)
    Observers(config.observers)
    if config.settings.tracing:
        traced(lambda event: event)
    layer_streams()


def _refuse_missing_consumers(alias: str, relay: Relay) -> None:
    """Keep the async test helpers, which run only a relay's own consumers, from skipping the project's."""
    from zzol_relay.django.declarations import load_consumers

    for name, (its_alias, _) in load_consumers().items():
        if its_alias == alias and name not in process_of(relay).consumers.declared:
            raise ConfigurationError(
                f"this helper would not run the consumer {name!r}; in Django, call run_consumers() or pass_time() from"
                " zzol_relay.django.testing, without the relay and without await"
            )


@functools.cache
def _leftover_keys(pid: int) -> LeftoverKeys:
    """Return the collection of this process, whose keys are deleted when it exits. A forked process has its own."""
    from zzol_relay.testing.redis.keys import LeftoverKeys

    def delete() -> None:
        if os.getpid() == pid:
            stop_relays()
            keys.delete()

    keys = LeftoverKeys()
    # RuntimeError means Python is exiting.
    with suppress(RuntimeError):
        call_before_exit(delete)
    return keys


def _may_start(alias: str) -> bool:
    if is_real_database_in_tests(alias) or is_test_in_memory(alias):
        return False
    # Never start in the uWSGI master. It forks without notifying Python, so its workers would hang if it had threads.
    uwsgi: Any = sys.modules.get("uwsgi")
    # The project may have an unrelated module named uwsgi.
    runs_in_uwsgi = hasattr(uwsgi, "worker_id")
    if runs_in_uwsgi and uwsgi.worker_id() == 0 and uwsgi.mule_id() == 0:
        return False
    # Startup writes to the database, and SQLite allows only one writer. In a transaction, start after the commit.
    wrapper = connections[alias]
    return wrapper.vendor != "sqlite" or not wrapper.in_atomic_block


def _start(relay: Relay, lock: Any) -> None:
    # Don't wait long if startup hangs on another thread. The poller will publish this thread's events.
    if not lock.acquire(timeout=relay.settings.commit_wait):
        return
    try:
        # ConfigurationError means the application just started or stopped the relay itself. RuntimeError means Python
        # is exiting.
        with suppress(ConfigurationError, RuntimeError):
            if process_of(relay).is_new:
                _stop_at_exit()
                process_of(relay).start(restart=False, may_wait=True)
    finally:
        lock.release()


def _stop_at_exit() -> None:
    global _is_exiting
    try:
        call_before_exit(_on_exit)
    except RuntimeError:
        _is_exiting = True
        raise
    # Celery's prefork workers end with os._exit(), which skips exit hooks.
    if (celery := sys.modules.get("celery.signals")) is not None:
        celery.worker_process_shutdown.connect(stop_relays)


def _on_exit() -> None:
    global _is_exiting
    _is_exiting = True
    stop_relays()


def _warn_of_exit() -> None:
    global _has_warned_of_exit
    if _has_warned_of_exit or not is_application_running():
        return
    _has_warned_of_exit = True
    _log.error(
        "the main thread has ended, so this process runs no relay, and another process must publish its events;"
        " if your server runs in another thread, join() that thread"
    )


def _lock(purpose: str) -> Any:
    """Return a lock specific to this process, because a lock inherited through a fork may already be held."""
    key = os.getpid(), purpose
    return _locks.get(key) or _locks.setdefault(key, threading.Lock())
