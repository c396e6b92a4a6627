"""Deprecated attributes and arguments of ``zzol_relay.dashboard``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zzol_relay.compat.deprecation import deprecated


class OldAccess:
    @property
    def asks(self: Any) -> Any:
        return self.has_login


def make_dashboard(today: Callable[..., Any], operator: object, access: object, **options: Any) -> Any:
    interval = options.pop("interval", None)
    app = today(operator, access, **options)
    deprecated("make_dashboard(interval=...)", "Leave it out: the dashboard chooses how often to refresh.")
    if interval is not None:
        app.state.live._interval = interval
    return app
