"""Private MariaDB, MySQL and Redis servers for tests, demos and load tests.

They run the programs installed on this machine, listen on 127.0.0.1 only, keep their files in a temporary directory,
and end with the process that started them. Do not use them in production.

To read the code, begin with ``server``, the base of ``mysql`` and ``redis``. ``process`` runs their programs.
"""

from zzol_relay.embedded.mysql import DatabaseServer, StartedDatabase, sqlite_url, start_database
from zzol_relay.embedded.process import free_port
from zzol_relay.embedded.redis import RedisServer
from zzol_relay.embedded.server import Server

__all__ = ["DatabaseServer", "RedisServer", "Server", "StartedDatabase", "free_port", "sqlite_url", "start_database"]
