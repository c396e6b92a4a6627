"""Which types of events a consumer handles. The heartbeats say so, because it may run in other processes."""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from zzol_relay.base.database.connections.errors import error_code
from zzol_relay.base.database.tables import Tables
from zzol_relay.base.deployment.sql.instances import read_instances

_DENIED = (1142, 1143)
"""The user lacks the privilege for a table, or for a column."""


class HandledTypes(NamedTuple):
    """``names`` are joined with ", ", as in a heartbeat."""

    names: str

    def ignores(self, type_: str) -> bool:
        return f", {type_}, " not in f", {self.names}, "


def read_handled_types(
    connection: Connection, tables: Tables, consumer: str, heartbeat_interval: float
) -> HandledTypes | None:
    """The types that any live process handles. None if it may be all of them, or if the user may not read that."""
    try:
        instances = read_instances(connection, tables)
    except DBAPIError as error:
        if error_code(error) in _DENIED:
            return None
        raise
    found = set()
    for instance in instances:
        if consumer not in instance.declares("consumers") or instance.is_silent(heartbeat_interval):
            continue
        names = instance.reported("settings").get(f"consumers.{consumer}.types")
        if not isinstance(names, str) or names == "all types":
            return None
        found.add(names)
    return HandledTypes(", ".join(found)) if found else None
