"""Stores an error's text on the application's connection, whose character set may lack some of its characters."""

from __future__ import annotations

from sqlalchemy import ColumnElement, Connection, func

from zzol_relay.base.reporting.error_report import MAX_ERROR


def storable(connection: Connection, text: str) -> str | ColumnElement[str]:
    """The value for a column of errors. The server does not convert the result of UNHEX, so the text stays whole."""
    encoded = text[:MAX_ERROR].encode(errors="replace")
    if encoded.isascii() or connection.dialect.name == "sqlite":
        return encoded.decode()
    return func.unhex(encoded.hex())
