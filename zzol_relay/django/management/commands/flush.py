"""Django's ``manage.py flush``, for the relay's tables too. ``TransactionTestCase`` calls it after each test.

Django itself empties only the tables of models, and does not always send a signal afterwards.
"""

from __future__ import annotations

from typing import Any

from django.core.management.commands import flush
from django.db import connections

from zzol_relay.django.tables import flush_statements


class Command(flush.Command):
    def handle(self, **options: Any) -> None:
        alias = options["database"]
        operations = connections[alias].ops
        execute = operations.execute_sql_flush
        # Django calls this only if the user has confirmed.
        vars(operations)["execute_sql_flush"] = lambda statements: execute([*statements, *flush_statements(alias)])
        try:
            super().handle(**options)
        finally:
            del vars(operations)["execute_sql_flush"]
