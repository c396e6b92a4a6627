"""Tells the application's listeners of SQLAlchemy's events from the relay's own."""

from __future__ import annotations

import itertools
from collections.abc import Iterable


def has_foreign(collections: Iterable[Iterable[object]]) -> bool:
    """Whether any listener is the application's."""
    for listener in itertools.chain.from_iterable(collections):
        # A partial keeps its function in ``func``.
        function = getattr(listener, "func", listener)
        if not str(getattr(function, "__module__", "")).startswith("zzol_relay."):
            return True
    return False
