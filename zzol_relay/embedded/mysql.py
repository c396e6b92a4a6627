"""Runs an embedded MariaDB or MySQL as a child process, or uses SQLite if neither is installed."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import secrets
import shutil
import subprocess
import tempfile
import weakref
from collections.abc import Iterable
from pathlib import Path
from typing import Literal, Self

from sqlalchemy import create_engine, text
from sqlalchemy.engine import URL
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.pool import NullPool

from zzol_relay.base.config.parsing.values import as_strings
from zzol_relay.base.database import sqlalchemy_versions
from zzol_relay.base.errors import ConfigurationError, EmbeddedServiceError
from zzol_relay.embedded.files import contents_of, delete, foreign_error, redis_file_names, text_of
from zzol_relay.embedded.process import HOST, find_program, output_of, tail
from zzol_relay.embedded.server import Server

Kind = Literal["mariadb", "mysql"]

_INSTALL = {
    "mariadb": "install MariaDB 10.6 or later (Debian: mariadb-server-core, mariadb-client-core)",
    "mysql": "install MySQL 8.0 or later",
    None: "install MariaDB 10.6 or later (Debian: mariadb-server-core, mariadb-client-core) or MySQL 8.0 or later",
}
_MINIMUM = {"mariadb": (10, 6), "mysql": (8, 0)}
_PRODUCT = {"mariadb": "MariaDB", "mysql": "MySQL"}
_USER = "zzol"
_DATABASE = "zzol"
_FIRST_FILES = frozenset(("mysql", "ibdata1", "aria_log_control", "auto.cnf"))
"""Setting up a data directory begins by creating one of these."""


@dataclasses.dataclass(frozen=True, slots=True)
class DatabaseProgram:
    """An installed database server binary. For MariaDB, ``installer`` is the path to ``mariadb-install-db``."""

    kind: Kind
    path: str
    version: str
    installer: str | None = None


def find_database(kind: Kind | None = None) -> DatabaseProgram:
    """Find an installed server of the given kind. If ``kind`` is None, prefer MariaDB to MySQL.

    Raise ``EmbeddedServiceError`` with installation advice if there is no usable server.
    """
    refused = []
    for path in dict.fromkeys(filter(None, map(find_program, ("mariadbd", "mysqld")))):
        output = output_of(path, "--no-defaults", "--version")
        match = re.search(r"\bVer ((\d+)\.(\d+)\.\d+)", output)
        found: Kind = "mariadb" if "MariaDB" in output else "mysql"
        if match is None or (kind is not None and found != kind):
            continue
        if (int(match[2]), int(match[3])) < _MINIMUM[found]:
            refused.append(f"{path} is {_PRODUCT[found]} {match[1]}")
            continue
        if found == "mysql":
            return DatabaseProgram(found, path, match[1])
        installer = find_program("mariadb-install-db") or find_program("mysql_install_db")
        if installer is not None:
            return DatabaseProgram(found, path, match[1], installer)
        refused.append(f"{path} has no mariadb-install-db beside it")
    product = _PRODUCT[kind] if kind else "MariaDB or MySQL"
    raise EmbeddedServiceError(f"no {product} found ({'; '.join(refused) or 'nothing on PATH'}): {_INSTALL[kind]}")


class DatabaseServer(Server):
    """A private MariaDB or MySQL server that flushes every commit to disk and has no binary log.

    If ``kind`` is omitted, MariaDB is used if it is installed, and MySQL otherwise. ``options`` are extra command-line
    options for the server, such as ``"max_connections=500"``. Each server gets a random password, which is included in
    ``url``.

    The database lives in the ``data`` folder of ``directory``. The first start raises ``EmbeddedServiceError`` if that
    folder holds other files. Don't add any later, because ``restart(empty=True)`` spares only those of Redis.
    """

    name = "database"

    def __init__(
        self,
        directory: str | os.PathLike[str] | None = None,
        *,
        kind: Kind | None = None,
        port: int | None = None,
        options: Iterable[str] = (),
    ) -> None:
        super().__init__(directory, port=port)
        self._program = self._find(kind)
        self.kind: Kind = self._program.kind
        self.version = self._program.version
        self.name = f"{_PRODUCT[self.kind]} {self.version}"
        self._options = [f"--{option.removeprefix('--')}" for option in as_strings(options)]
        self._password = secrets.token_urlsafe(18)
        self._last_error = ""

    @property
    def url(self) -> str:
        """The SQLAlchemy URL of the default database, using the PyMySQL driver."""
        return self.url_of(_DATABASE)

    def url_of(self, database: str) -> str:
        """Return the SQLAlchemy URL of the named database on this server."""
        return URL.create(
            "mysql+pymysql", _USER, self._password, HOST, self.port, database, {"charset": "utf8mb4"}
        ).render_as_string(hide_password=False)

    def create_database(self, name: str) -> str:
        """Create an empty database and return its URL."""
        self._execute(f"CREATE DATABASE `{_checked(name)}` CHARACTER SET utf8mb4")
        return self.url_of(name)

    def drop_database(self, name: str) -> None:
        """Close all connections to a database, then drop it if it exists."""
        ids_query = f"SELECT id FROM information_schema.processlist WHERE db = '{_checked(name)}'"  # noqa: S608
        self._execute(f"DROP DATABASE IF EXISTS `{name}`", kill=ids_query)

    def _find(self, kind: Kind | None) -> DatabaseProgram:
        return find_database(kind)

    def _prepare(self) -> list[str]:
        (self.directory / "tmp").mkdir(mode=0o700, exist_ok=True)
        data = self.directory / "data"
        initialised = self.directory / "initialised"
        if not initialised.exists():
            self._delete_data()
            self._create_data(data)
            initialised.touch()
        setup = self.directory / "setup.sql"
        setup.touch(mode=0o600)
        setup.write_text(self._setup(), encoding="utf-8")
        arguments = [
            *self._common_arguments(data),
            # Relative to the data directory, because Unix socket paths are limited to 107 bytes.
            "--socket=server.sock",
            f"--pid-file={self._path_for_server(self.directory / 'server.pid')}",
            f"--init-file={self._path_for_server(setup)}",
            f"--port={self.port}",
            f"--bind-address={HOST}",
            "--skip-name-resolve",
            "--character-set-server=utf8mb4",
            "--innodb-flush-log-at-trx-commit=1",
            "--innodb-buffer-pool-size=128M",
            "--max-connections=300",
            "--skip-log-bin",
        ]
        if self.kind == "mysql":
            arguments += ["--mysqlx=OFF", "--secure-file-priv=NULL"]
        return self._command([self._program.path, "--no-defaults", *arguments, *self._options])

    def _common_arguments(self, data: Path) -> list[str]:
        # Servers can't share a tmpdir, because each one deletes all temporary tables there on startup.
        arguments = [
            f"--datadir={self._path_for_server(data)}",
            f"--tmpdir={self._path_for_server(self.directory / 'tmp')}",
        ]
        # Both servers refuse to run as root unless this option allows it.
        return [*arguments, "--user=root"] if os.geteuid() == 0 else arguments

    def _create_data(self, data: Path) -> None:
        # MySQL can only set up an empty folder, and ``data`` may hold the files of a Redis server.
        with tempfile.TemporaryDirectory(prefix="initialise-", dir=self.directory) as staging:
            fresh = Path(staging, "data")
            self._initialise(fresh)
            data.mkdir(mode=0o700, exist_ok=True)
            # If this is interrupted, the next start must recognize the files that have been moved.
            for path in sorted(fresh.iterdir(), key=lambda path: path.name not in _FIRST_FILES):
                shutil.move(path, data / path.name)

    def _initialise(self, data: Path) -> None:
        if self._program.installer is not None:
            # Without --force, the installer fails in containers whose hostname doesn't resolve.
            argv = [self._program.installer, "--no-defaults", "--auth-root-authentication-method=socket",
                    "--skip-test-db", "--force", "--skip-name-resolve"]  # fmt: skip
        else:
            argv = [self._program.path, "--no-defaults", "--initialize-insecure", "--skip-log-bin"]
        log = self.directory / "initialise.log"
        with log.open("wb") as output:
            try:
                child = self._run(self._command([*argv, *self._common_arguments(data)]), output)
                try:
                    code = child.process.wait(120)
                finally:
                    child.end()
            except (OSError, subprocess.TimeoutExpired) as error:
                raise EmbeddedServiceError(f"{argv[0]} could not be run: {error}") from error
        if code != 0:
            # mariadb-install-db ends its log with general advice, so look for the errors.
            errors = [line for line in tail(log, 200).splitlines() if "ERROR" in line or "rror:" in line]
            raise EmbeddedServiceError(
                f"{self.name} could not set up its data directory ({argv[0]} ended with {code}); its log says:\n"
                + ("\n".join(errors[:10]) or tail(log))
                + self._hint()
            )

    def _setup(self) -> str:
        """Return the SQL that the server runs on every startup, before it accepts connections."""
        user = f"'{_USER}'@'{HOST}'"
        statements = [
            f"CREATE USER IF NOT EXISTS {user} IDENTIFIED BY '{self._password}'",
            f"ALTER USER {user} IDENTIFIED BY '{self._password}'",
            f"GRANT ALL PRIVILEGES ON *.* TO {user} WITH GRANT OPTION",
            f"CREATE DATABASE IF NOT EXISTS `{_DATABASE}` CHARACTER SET utf8mb4",
        ]
        if self.kind == "mysql":
            # --initialize-insecure leaves root without a password.
            statements.append(f"ALTER USER 'root'@'localhost' IDENTIFIED BY '{secrets.token_urlsafe(18)}'")
        return "".join(f"{statement};\n" for statement in statements)

    def _save(self) -> None:
        """Do nothing, because every commit is on disk already."""

    def _delete_data(self) -> None:
        spared = redis_file_names(self.directory) | {"dump.rdb.original", "lost+found", ".gitkeep", ".gitignore"}
        files = [path for path in contents_of(self.directory / "data") if path.name not in spared]
        initialised = self.directory / "initialised"
        if not initialised.exists():
            self._refuse_foreign_files(files)
        initialised.unlink(missing_ok=True)
        delete(files)

    def _refuse_foreign_files(self, files: list[Path]) -> None:
        """In a directory without a complete database, accept only what an earlier run has left behind."""
        has_run = (self.directory / "initialise.log").exists()
        if files and not (has_run and any(path.name in _FIRST_FILES for path in files)):
            raise foreign_error(self.name, self.directory / "data")
        setup = self.directory / "setup.sql"
        script = text_of(setup)
        if script and not script.startswith(f"CREATE USER IF NOT EXISTS '{_USER}'@"):
            raise foreign_error(self.name, setup)

    def _is_ready(self) -> bool:
        try:
            self._execute("SELECT 1")
        except SQLAlchemyError as error:
            self._last_error = str(getattr(error, "orig", error))
            return False
        except RuntimeError as error:
            # PyMySQL raises this if it needs the cryptography package to log in to MySQL 8.
            raise EmbeddedServiceError(f"cannot log in to {self.name}: {error}") from error
        return True

    def _execute(self, statement: str, *, kill: str | None = None) -> None:
        """Run a statement. ``kill`` is an optional query that returns the IDs of connections to kill first."""
        engine = create_engine(
            self.url_of(""),
            poolclass=NullPool,
            isolation_level="AUTOCOMMIT",
            connect_args={"connect_timeout": 5, "read_timeout": 30},
        )
        with engine.connect() as connection:
            for (thread,) in connection.execute(text(kill)).all() if kill is not None else ():
                # The connection may have closed since the query.
                with contextlib.suppress(SQLAlchemyError):
                    connection.execute(text(f"KILL {int(thread)}"))
            connection.execute(text(statement))

    def _hint(self) -> str:
        hints = []
        if self._last_error:
            hints.append(f"the last attempt to connect: {self._last_error}")
        if "Permission denied" in tail(self.log, 50) or "errno: 13" in tail(self.log, 50):
            hints.append("a security profile (AppArmor, SELinux) may confine the server to its own directories")
        return "".join(f"\n{hint}" for hint in hints)


def _checked(name: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9_]{1,64}", name):
        raise EmbeddedServiceError(f"database name {name!r}: use up to 64 letters, digits and underscores")
    return name


def sqlite_url(directory: str | os.PathLike[str]) -> str:
    """Return the SQLAlchemy URL of a SQLite file in ``directory``, creating the directory if necessary."""
    folder = Path(directory).absolute()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    return sqlalchemy_versions.sqlite_url(folder / "zzol.db")


@dataclasses.dataclass(eq=False)
class StartedDatabase:
    """A database started by ``start_database``. Use it as a context manager to stop it on exit.

    Attributes:
        kind: The type of database in use.
        description: A human-readable name. After a fallback to SQLite, it also gives the reason.
        url: The database's SQLAlchemy URL.
        server: The database server, or None for SQLite.
    """

    kind: Literal["mariadb", "mysql", "sqlite"]
    description: str
    url: str
    server: DatabaseServer | None = None
    temporary_directory: dataclasses.InitVar[str | None] = None

    def __post_init__(self, temporary_directory: str | None) -> None:
        # Use a finalizer so that the directory is deleted at exit even if stop() is never called.
        owner = os.getpid()
        self._delete = temporary_directory and weakref.finalize(self, _delete_if_owner, temporary_directory, owner)
        if self._delete:
            _temporary_databases.add(self)

    def stop(self) -> None:
        """Stop the server and delete temporary files. Safe to call twice."""
        if self.server is not None:
            self.server.stop()
        if self._delete:
            self._delete()
        _temporary_databases.discard(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()


_temporary_databases: set[StartedDatabase] = set()
"""The SQLite databases in use. A caller may keep only the URL, and garbage collection would delete the file."""


def _delete_if_owner(directory: str, owner: int) -> None:
    # A forked child inherits the finalizer, but the directory belongs to its parent.
    if owner == os.getpid():
        shutil.rmtree(directory, ignore_errors=True)


def start_database(
    preferred: Literal["mariadb", "mysql", "sqlite"] | None = None,
    directory: str | os.PathLike[str] | None = None,
) -> StartedDatabase:
    """Start a private MariaDB server, falling back to MySQL and then to a SQLite file.

    Passing ``preferred`` disables the fallback: if that database can't be started, ``EmbeddedServiceError`` is raised.
    """
    servers: tuple[Kind, ...] = ("mariadb", "mysql")
    name = str(preferred).lower()
    kinds = [kind for kind in servers if preferred is None or kind == name]
    if not kinds and name != "sqlite":
        raise ConfigurationError(f"the database {preferred!r} is not known; pass mariadb, mysql or sqlite")
    reasons = []
    for kind in kinds:
        try:
            server = DatabaseServer(Path(directory, kind) if directory is not None else None, kind=kind).start()
        except EmbeddedServiceError as error:
            if preferred is not None:
                raise
            reasons.append(str(error))
        else:
            return StartedDatabase(kind, server.name, server.url, server)
    description = f"SQLite: {'; '.join(reasons)}" if reasons else "SQLite"
    if directory is not None:
        return StartedDatabase("sqlite", description, sqlite_url(directory))
    temporary = tempfile.mkdtemp(prefix="zzol-sqlite-")
    return StartedDatabase("sqlite", description, sqlite_url(temporary), temporary_directory=temporary)
