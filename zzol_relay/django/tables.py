"""The relay's tables in ``manage.py migrate``.

They have their own revisions and their own version table, which ``zzol-relay migrate`` uses too. So Django has no
migrations for them, and each ``manage.py migrate`` applies the revisions that are missing.
"""

from __future__ import annotations

import sys
from typing import Any

from django.db import router

from zzol_relay.database.migrate import upgrade
from zzol_relay.django.config import configs
from zzol_relay.django.databases import engine_of

__all__ = ["create_tables"]


def create_tables(using: str, verbosity: int = 1, stdout: Any = None, **signal: Any) -> None:
    """Create or update the tables, if this database has an outbox and the routers allow it."""
    if (config := configs().get(using)) is None:
        return
    if router.allow_migrate(using, "zzol_relay"):
        applied = upgrade(engine_of(using), config.settings)
        done = f"Applied the revisions {', '.join(applied)}." if applied else "No revisions to apply."
    else:
        done = f"Skipped, because a router does not allow the app 'zzol_relay' in the database {using!r}."
    if verbosity >= 1:
        (stdout or sys.stdout).write(f"Tables of zzol_relay:\n  {done}\n")
