"""Measures what transactions write to the binary log."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

from sqlalchemy import Engine

__all__ = ["bytes_by_table", "rotate_binlog"]

_TABLE = re.compile(r"\(\w+\.(\w+)\)")
"""In the description of a ``Table_map``, such as ``table_id: 18 (game.zzol_outbox_event)``."""


def rotate_binlog(engine: Engine) -> str:
    """Let the server begin a new file of the log, and return its name."""
    with engine.connect() as connection:
        connection.exec_driver_sql("FLUSH BINARY LOGS")
        return str(connection.exec_driver_sql("SHOW BINARY LOGS").all()[-1][0])


def bytes_by_table(engine: Engine, file: str, tables: Sequence[str]) -> Counter[str]:
    """The size of the transactions in a file. Each counts in full for the first of ``tables`` that it has changed.

    Transactions that have changed none of them, such as heartbeats, do not count. The log must have the format ROW.
    """
    with engine.connect() as connection:
        # MariaDB logs the text of each statement too, and the ids in it are no valid UTF-8.
        connection.exec_driver_sql("SET character_set_results = binary")
        entries = connection.exec_driver_sql("SHOW BINLOG EVENTS IN %s", (file,)).all()
        connection.invalidate()
    sizes: Counter[str] = Counter()
    changed: set[str] = set()
    start_position = 0
    for _, start, kind, _, end, description in entries:
        if kind in (b"Gtid", b"Anonymous_Gtid"):
            start_position = start
            changed.clear()
        elif kind == b"Table_map":
            changed.update(_TABLE.findall(description.decode()))
        elif kind == b"Xid" and (counted := [table for table in tables if table in changed]):
            sizes[counted[0]] += end - start_position
    return sizes
