"""A backend that knows only SQL."""

import shutil
import subprocess
from typing import Any

import pymysql
from sqlalchemy import URL

from tests.support.requirements import skip_or_fail


def connect(url: URL, **options: Any) -> Any:
    """A connection of the bare driver."""
    return pymysql.connect(**url.translate_connect_args(username="user"), read_timeout=30, **options)


def run(connection: Any, statement: str, *values: Any) -> Any:
    """Run a statement. Returns the first value of its result, if it has one."""
    with connection.cursor() as cursor:
        cursor.execute(statement, values or None)
        return (cursor.fetchone() or [None])[0]


def call(connection: Any, channel: str | None = "room:A", type: str | None = "t", data: Any = "0") -> None:
    run(connection, "CALL zzol_record(%s, %s, %s)", channel, type, data)


def commit_one(url: URL, channel: str = "room:A", data: str = "0") -> None:
    with connect(url) as connection:
        call(connection, channel, data=data)
        connection.commit()


def run_client(program: str, url: URL, *arguments: str, script: str = "") -> subprocess.CompletedProcess[str]:
    """Run ``mariadb`` or ``mariadb-dump`` on the database of ``url``."""
    if shutil.which(program) is None:
        skip_or_fail(f"{program} is missing")
    login = [f"--host={url.host}", f"--port={url.port}", f"--user={url.username}", f"--password={url.password or ''}"]
    command = [program, "--no-defaults", *login, *arguments, str(url.database)]
    return subprocess.run(
        command, input=script, capture_output=True, encoding="utf-8", errors="surrogateescape", timeout=60, check=False
    )
