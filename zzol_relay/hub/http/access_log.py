"""Masks tokens in access logs. An ``EventSource`` cannot set headers, so its token is in its URL."""

from __future__ import annotations

import functools
import logging
import re
import sys
from typing import Any

from zzol_relay.base.private_access import require
from zzol_relay.hub.http.paths import PATHS

_LOGGERS = ("uvicorn.access", "django.channels.server")
"""The second logger is used by ``manage.py runserver`` with Daphne."""
_QUERY = re.compile(rf"((?:{'|'.join(PATHS)})/?\?)\S+")
"""Matches the whole query string, because ``token`` can be encoded in many ways, such as ``%74oken``."""


def mask_access_logs() -> None:
    """Make the web server's log mask the hub's query strings, as in ``/connection/sse?***``. Other URLs are kept."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_mask)
    if daphne := sys.modules.get("daphne.access"):
        _mask_daphne_command(daphne)


@functools.cache
def _mask_daphne_command(module: Any) -> None:
    """Wrap, once, the method that writes the ``daphne`` command's access log, because it bypasses ``logging``."""
    require("daphne", module, "AccessLogGenerator")
    require("daphne", module.AccessLogGenerator, "write_entry")
    write_entry = module.AccessLogGenerator.write_entry

    def write_masked(*arguments: object, **fields: object) -> None:
        write_entry(*map(_masked, arguments), **{name: _masked(value) for name, value in fields.items()})

    module.AccessLogGenerator.write_entry = write_masked


def _mask(record: logging.LogRecord) -> bool:
    # Preserve the structure of record.args, because the servers' log formatters unpack it.
    if isinstance(record.args, tuple):
        record.args = tuple(map(_masked, record.args))
    elif record.args:
        record.args = {name: _masked(value) for name, value in record.args.items()}
    return True


def _masked(value: object) -> object:
    return _QUERY.sub(r"\1***", value) if isinstance(value, str) else value
