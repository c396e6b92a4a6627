"""Opens one connection with PyMySQL from the arguments of aiomysql or asyncmy, with TLS as strict as theirs.

The same ``ssl`` means different things to each driver and version. So asyncmy builds the TLS context itself.
"""

from __future__ import annotations

import importlib
import inspect
import ssl
from collections.abc import Mapping
from typing import Any

import pymysql

from zzol_relay.base.database.connections.login import read_ssl_switch, refuse_tls_arguments, with_pymysql
from zzol_relay.base.database.driver_private import EncryptedConnection, asyncmy_tls_context, check_encrypted_login
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.private_access import is_mock

_TLS_ARGUMENTS = ("ssl", "read_default_file", "read_default_group")
"""An option file can turn TLS on too."""
_SHARED_ARGUMENTS = (
    "host", "port", "unix_socket", "user", "password", "database", "charset", "init_command", "connect_timeout",
    "read_timeout", "write_timeout", "server_public_key", "program_name", "bind_address", "client_flag",
    *_TLS_ARGUMENTS,
)  # fmt: skip
"""Connect arguments that are passed on to PyMySQL."""


def check_asyncmy(keywords: Mapping[str, Any]) -> None:
    """Raise ``ConfigurationError`` now for a private name that a login with these arguments would miss."""
    if _tls_arguments(keywords) and not is_mock(importlib.import_module("asyncmy.connection").Connection):
        check_encrypted_login()
        asyncmy_tls_context({})


def like_asyncio_driver(driver: str, given: dict[str, Any]) -> Any:
    """Connect as ``driver`` would. Raises ``ConfigurationError`` for an argument that PyMySQL cannot follow."""
    keywords = _for_pymysql(given)
    context = _asyncmy_tls(keywords) if driver == "asyncmy" else None
    refuse_tls_arguments(_unmet(given, context), f"with {driver}")
    if driver == "aiomysql":
        return with_pymysql(pymysql.connect, {**keywords, "ssl": _aiomysql_tls(keywords.get("ssl"))})
    if context is None:
        return with_pymysql(pymysql.connect, keywords)
    # Unlike aiomysql, asyncmy does not go on without TLS if the server does not offer it.
    return with_pymysql(EncryptedConnection, {**keywords, "ssl": context})


def _unmet(given: dict[str, Any], context: ssl.SSLContext | None) -> dict[str, Any]:
    """The arguments without those of other drivers that demand no more than the connection has anyway."""
    met = {"ssl_disabled"}
    if given.get("ssl_mode") == "DISABLED":
        met.add("ssl_mode")
    if context is not None and context.check_hostname:
        met |= {"ssl_mode", "ssl_verify_cert", "ssl_verify_identity"}
    return {name: value for name, value in given.items() if name not in met}


def _for_pymysql(keywords: dict[str, Any]) -> dict[str, Any]:
    given = dict(keywords)
    if "db" in given:
        given["database"] = given.pop("db")
    if isinstance(given.get("ssl"), str):
        given["ssl"] = read_ssl_switch(given["ssl"])
    if given.get("password_creator") is not None:
        given["password"] = given["password_creator"]()
        if inspect.isawaitable(given["password"]):
            raise ConfigurationError(
                "password_creator of this AsyncEngine is asynchronous, which the relay's threads cannot wait for;"
                " give the relay a synchronous engine"
            )
    return {name: given[name] for name in _SHARED_ARGUMENTS if given.get(name) is not None}


def _tls_arguments(keywords: Mapping[str, Any]) -> dict[str, Any]:
    return {name: keywords[name] for name in _TLS_ARGUMENTS if keywords.get(name) is not None}


def _asyncmy_tls(keywords: dict[str, Any]) -> ssl.SSLContext | None:
    arguments = _tls_arguments(keywords)
    if not arguments:
        return None
    try:
        return asyncmy_tls_context(arguments)
    except ValueError as error:
        raise ConfigurationError(f"engine: asyncmy refuses the argument ssl: {error}") from None


def _aiomysql_tls(value: Any) -> Any:
    """The ``ssl`` for PyMySQL. aiomysql hands its own to asyncio, which takes only a context or ``True``."""
    if value is True:
        return ssl.create_default_context()
    # With an authority, PyMySQL verifies the server. Without one, it ignores options such as check_hostname.
    has_authority = isinstance(value, dict) and (value.get("ca") or value.get("capath"))
    if not value or has_authority or isinstance(value, ssl.SSLContext):
        return value
    raise ConfigurationError(
        "engine: aiomysql needs an SSLContext as its argument ssl; pass ssl.create_default_context(cafile=...)"
    )
