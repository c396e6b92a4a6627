"""Deletes temporary files also if the load test is killed."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from sqlalchemy import make_url

from zzol_relay.embedded import StartedDatabase, start_database
from zzol_relay.embedded.process import Watchdog


@contextlib.contextmanager
def deleted_after_a_kill(path: Path) -> Iterator[None]:
    """If this process dies within the block, the file or directory is deleted."""
    watchdog = Watchdog(path)
    try:
        yield
    finally:
        watchdog.dismiss()


@contextlib.contextmanager
def temporary_database(kind: Literal["mariadb", "mysql", "sqlite"] | None) -> Iterator[StartedDatabase]:
    """Start a database whose files are deleted even after a kill.

    A server has a watchdog of its own. SQLite is one file, in a directory that was made for it.
    """
    with contextlib.ExitStack() as exits, start_database(kind) as database:
        if database.server is None:
            file = make_url(database.url).database
            assert file
            exits.enter_context(deleted_after_a_kill(Path(file).parent))
        yield database
