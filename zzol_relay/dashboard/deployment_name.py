"""The name that tells one deployment's dashboard from another's."""

from __future__ import annotations

from pathlib import PurePath

from zzol_relay.base.config.settings import Settings
from zzol_relay.base.database.connections.connection import Database

_DEFAULT_TABLE_PREFIX = "zzol_"
_DEFAULT_KEY_PREFIX = "zzol"


def deployment_name(database: Database, settings: Settings) -> str:
    """Return the database's name and any unusual prefixes, as in ``shop, key prefix staging``.

    The result may be empty, because an engine with a custom creator doesn't need a database name in its URL.
    """
    name = database.url.database or ""
    parts = [PurePath(name).name if database.is_sqlite else settings.schema or name]
    if settings.table_prefix != _DEFAULT_TABLE_PREFIX:
        parts.append(f"table prefix {settings.table_prefix}" if settings.table_prefix else "no table prefix")
    if settings.key_prefix != _DEFAULT_KEY_PREFIX:
        parts.append(f"key prefix {settings.key_prefix}")
    return ", ".join(filter(None, parts))
