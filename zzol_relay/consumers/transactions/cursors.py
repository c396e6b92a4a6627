"""Stand-ins for a result's cursor, which can use its connection long after the statement has returned."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Self

from sqlalchemy import Connection, CursorResult

from zzol_relay.base.errors import RelayError


class GuardedCursor:
    """A cursor whose rows are in memory. mysqlclient still uses the connection to close it.

    ``send`` runs an operation if the gate admits the caller, and otherwise raises ``RelayError``.
    """

    def __init__(self, cursor: Any, connection: Connection, send: Callable[..., Any]) -> None:
        self.is_closed = False
        self._cursor = cursor
        self._connection = connection
        self._send = send

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    @property
    def arraysize(self) -> Any:
        return self._cursor.arraysize

    @arraysize.setter
    def arraysize(self, rows: int) -> None:
        self._cursor.arraysize = rows

    # Python looks up special methods on the class, without calling __getattr__.

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        row = self.fetchone()
        if row is None:
            raise StopIteration
        return row

    def close(self) -> None:
        # A caller that the gate refuses may leave the cursor open. If it's a stream, the relay closes it.
        if not self.is_closed:
            with suppress(RelayError):
                self._send(self._close)

    def _close(self) -> None:
        self.is_closed = True
        if not self._connection.closed and not self._connection.invalidated:
            self._cursor.close()


class StreamCursor(GuardedCursor):
    """A server-side cursor, which also uses the connection to fetch rows."""

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._cursor, name)
        return functools.partial(self._fetch, attribute) if name.startswith("fetch") else attribute

    def abandon(self) -> None:
        """Close the cursor on the handler's behalf."""
        if self.is_closed:
            return
        try:
            self._close()
        except self._connection.dialect.loaded_dbapi.Error:
            # Nobody wants the remaining rows. If the connection is lost, the relay's next statement reports that.
            pass
        except BaseException as error:
            self._connection.invalidate(error)
            raise

    def _fetch(self, fetch: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        if self.is_closed:
            raise RelayError("this streamed result was closed when its handler ended; read it inside the handler")
        return self._send(fetch, *arguments, **keywords)


class BufferedCursor:
    """A cursor that has read all its rows and no longer needs its connection, like those of the asyncio drivers."""

    def __init__(self, cursor: Any) -> None:
        self.description = cursor.description
        self._rows = iter(cursor.fetchall())
        self.rowcount = cursor.rowcount
        self.lastrowid = cursor.lastrowid
        self.arraysize = cursor.arraysize
        cursor.close()

    def fetchone(self) -> Any:
        return next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(itertools.islice(self._rows, size or self.arraysize))

    def fetchall(self) -> list[Any]:
        return list(self._rows)

    def close(self) -> None:
        self._rows = iter(())


def is_stream(result: object) -> bool:
    if not isinstance(result, CursorResult) or result.cursor is None:
        return False
    return bool(result.context.execution_options.get("stream_results"))
