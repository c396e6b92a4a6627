"""A database with a replica. A proxy leads to the primary, as a virtual address or a DNS name would."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any

from sqlalchemy import create_engine, make_url
from sqlalchemy.pool import NullPool

from loadtest.harness.proxy import HOST, TcpProxy
from loadtest.harness.waiting import wait_until
from zzol_relay.embedded import DatabaseServer

__all__ = ["DatabasePair", "replication_options"]

_MYSQL_WORDS = {
    "CHANGE MASTER": "CHANGE REPLICATION SOURCE", "MASTER STATUS": "BINARY LOG STATUS", "MASTER_": "SOURCE_",
    "_master_": "_source_",
}  # fmt: skip


def replication_options(kind: str, server_id: int) -> tuple[str, ...]:
    """With these options nobody sees a commit before the replica has it, so a failover loses none."""
    common = (f"server-id={server_id}", "log-bin=binlog", "relay-log=relay", "binlog-format=ROW")
    if kind == "mysql":
        plugins = "plugin-load-add=semisync_source.so;semisync_replica.so"
        return (*common, plugins, "rpl-semi-sync-replica-enabled=1", "rpl-semi-sync-source-timeout=600000")
    wait = ("rpl-semi-sync-master-wait-point=AFTER_SYNC", "rpl-semi-sync-master-timeout=600000")
    return (*common, "rpl-semi-sync-slave-enabled=1", *wait)


class DatabasePair:
    """Two empty, running servers become primary and replica. The user of ``url`` cannot write to a read-only server."""

    def __init__(self, primary: DatabaseServer, replica: DatabaseServer, proxy: TcpProxy) -> None:
        self.primary, self._replica, self._proxy = primary, replica, proxy
        password = secrets.token_hex(12)
        self.url = make_url(primary.url).set(username="app", password=password).render_as_string(hide_password=False)
        self._replicate()
        user = f"app@'{HOST}'"
        _run(primary, f"CREATE USER {user} IDENTIFIED BY '{password}'", f"GRANT ALL ON zzol.* TO {user}")

    def switch_over(self) -> None:
        """The two change roles. Connections to the old primary stay open: they can read, but not write."""
        _run(self.primary, "SET GLOBAL read_only = ON")
        end = _run(self.primary, "SHOW MASTER STATUS")
        if not self._reaches(end["File"], end["Position"], 60):
            raise RuntimeError(f"the replica does not catch up: {self._status()['Last_Error']}")
        self._promote()
        self._replicate()
        self._open()

    def fail_over(self) -> None:
        """Kill the primary. It does not come back, so this must be the last change."""
        self.primary.kill()
        wait_until(lambda: self._status()["Slave_IO_Running"] != "Yes", 60)
        got = self._status()
        # It never comes this far if it got only a part of the last transaction.
        if not self._reaches(got["Master_Log_File"], got["Read_Master_Log_Pos"], 3):
            wait_until(lambda: "has read all relay log" in self._status()["Slave_SQL_Running_State"], 60)
        self._promote()
        self._open()

    def _status(self) -> dict[str, Any]:
        status = _run(self._replica, "SHOW REPLICA STATUS")
        return {
            name.replace("Replica_", "Slave_").replace("Source_", "Master_"): value for name, value in status.items()
        }

    def _reaches(self, file: str, position: int, seconds: int) -> bool:
        return bool(_run(self._replica, f"SELECT MASTER_POS_WAIT('{file}', {position}, {seconds}) >= 0 AS ok")["ok"])

    def _promote(self) -> None:
        _run(self._replica, "STOP REPLICA", "RESET REPLICA ALL")
        self.primary, self._replica = self._replica, self.primary

    def _replicate(self) -> None:
        end = _run(self.primary, "SET GLOBAL rpl_semi_sync_master_enabled = ON", "SHOW MASTER STATUS")
        url = make_url(self.primary.url)
        _run(
            self._replica,
            "SET GLOBAL read_only = ON",
            "SET GLOBAL rpl_semi_sync_master_enabled = OFF",
            f"CHANGE MASTER TO MASTER_HOST = '{HOST}', MASTER_PORT = {url.port}, MASTER_USER = '{url.username}',"
            f" MASTER_PASSWORD = '{url.password}', MASTER_LOG_FILE = '{end['File']}',"
            f" MASTER_LOG_POS = {end['Position']}" + (", GET_MASTER_PUBLIC_KEY = 1" * (self.primary.kind == "mysql")),
            "START REPLICA",
        )
        wait_until(lambda: _run(self.primary, "SHOW STATUS LIKE 'Rpl_semi_sync_master_clients'")["Value"] != "0", 60)

    def _open(self) -> None:
        _run(self.primary, "SET GLOBAL read_only = OFF")
        self._proxy.lead_to(HOST, self.primary.port)


def _run(server: DatabaseServer, *statements: str) -> Mapping[Any, Any]:
    """Run statements that are written for MariaDB. Returns the first row of the last."""
    with create_engine(server.url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        for statement in statements:
            sql = statement
            for word, other in _MYSQL_WORDS.items() if server.kind == "mysql" else ():
                sql = sql.replace(word, other)
            result = connection.exec_driver_sql(sql)
        return result.mappings().one() if result.returns_rows else {}
