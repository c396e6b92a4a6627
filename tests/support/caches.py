"""Tests make thousands of relays. What each of them would work out again, with the same result, is shared."""

import functools
import multiprocessing.forkserver
import sys
from typing import Any

import jinja2

from loadtest.harness.shared_statements import create_engine, share_statements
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


def install() -> None:
    """Make all relays of this process share them. Programs that tests start do not."""
    share_statements()
    multiprocessing.forkserver.set_forkserver_preload = _preload_all_commands
    pages.Environment = functools.partial(jinja2.Environment, bytecode_cache=_Templates())
