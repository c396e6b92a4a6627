"""Tests make thousands of relays. What each of them would work out again, with the same result, is shared."""

import functools
import multiprocessing.forkserver
import os
import sys
from concurrent.futures import Future
from typing import Any

import jinja2

from loadtest.harness.shared_statements import create_engine, share_statements
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.dashboard import pages

__all__ = ["create_engine", "install"]


class _Templates(jinja2.BytecodeCache):
    def __init__(self) -> None:
        self._code: dict[tuple[str, str], Any] = {}

    def load_bytecode(self, bucket: Any) -> None:
        bucket.code = self._code.get((bucket.key, bucket.checksum))

    def dump_bytecode(self, bucket: Any) -> None:
        self._code[bucket.key, bucket.checksum] = bucket.code


_set_preload = multiprocessing.forkserver.set_forkserver_preload


def _preload_all_commands(modules: list[str]) -> None:
    """The fork server outlives a test, and preloads only at its start. Each later child would import its own code."""
    commands = ["loadtest.cli"] if "loadtest.cli" in sys.modules else []
    _set_preload([*modules, *commands])


_schema_fault = Database.schema_fault
_schema_checks: dict[Database, Future[str | None]] = {}


def _join_running_schema_check(database: Database) -> str | None:
    """Two loops of a new relay check the schema at the same moment, and each check reads every table's columns."""
    own: Future[str | None] = Future()
    running = _schema_checks.setdefault(database, own)
    if running is own:
        try:
            own.set_result(_schema_fault(database))
        except BaseException as error:
            own.set_exception(error)
        del _schema_checks[database]
    return running.result()


def install() -> None:
    """Make all relays of this process share them. Programs that tests start do not."""
    share_statements()
    Database.schema_fault = _join_running_schema_check
    os.register_at_fork(after_in_child=_schema_checks.clear)
    multiprocessing.forkserver.set_forkserver_preload = _preload_all_commands
    pages.Environment = functools.partial(jinja2.Environment, bytecode_cache=_Templates())
