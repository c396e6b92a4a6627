"""Make a handler's keepalive pings slow, so that the handler can act while one is on its way."""

import re

import pytest
from sqlalchemy import Engine

from tests.support.outbox import column
from zzol_relay.base.database.connections.application import statement_effects

_SLOW_PING = "DO SLEEP(0.5)"


def slow_down_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    known = statement_effects._WHOLE_STATEMENT
    pattern = known.pattern.replace(b"'keepalive'", rb"SLEEP\(0.5\)")
    monkeypatch.setattr(statement_effects, "_WHOLE_STATEMENT", re.compile(pattern, known.flags))
    monkeypatch.setattr("zzol_relay.consumers.sql.idle_limit.KEEPALIVE", _SLOW_PING)
    monkeypatch.setattr("zzol_relay.consumers.sql.idle_limit._PING_INTERVAL_SECONDS", 0.7)


def is_pinging(engine: Engine) -> bool:
    return _SLOW_PING in column(engine, "SELECT info FROM information_schema.processlist WHERE db = DATABASE()")
