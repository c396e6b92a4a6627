"""Masks tokens in access logs. An ``EventSource`` cannot set headers, so its token is in its URL."""

from __future__ import annotations

import logging
import re

from zzol_relay.hub.http.paths import PATHS

_LOGGERS = ("uvicorn.access", "django.channels.server")
"""The second logger is used by ``manage.py runserver`` with Daphne."""
_QUERY = re.compile(rf"((?:{'|'.join(PATHS)})/?\?)\S+")
"""Matches the whole query string, because ``token`` can be encoded in many ways, such as ``%74oken``."""


def mask_access_logs() -> None:
    """Install log filters that mask the hub's query strings, as in ``/connection/sse?***``. Other URLs are kept."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_mask)


def _mask(record: logging.LogRecord) -> bool:
    # Preserve the structure of record.args, because the servers' log formatters unpack it.
    if isinstance(record.args, tuple):
        record.args = tuple(map(_masked, record.args))
    elif record.args:
        record.args = {name: _masked(value) for name, value in record.args.items()}
    return True


def _masked(value: object) -> object:
    return _QUERY.sub(r"\1***", value) if isinstance(value, str) else value
