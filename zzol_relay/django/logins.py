"""Finds the user of a session, and tells all hubs when a login has ended."""

from __future__ import annotations

import functools
from collections.abc import Callable
from importlib import import_module
from types import SimpleNamespace
from typing import Any, cast

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib import auth
from django.core.exceptions import ObjectDoesNotExist
from django.db import DEFAULT_DB_ALIAS, transaction
from django.db.models.signals import post_delete, post_save

from zzol_relay.core.errors import RelayError
from zzol_relay.core.log import get_logger
from zzol_relay.django.config import configs, in_tests
from zzol_relay.django.relays import get_relay
from zzol_relay.hub.codes import CloseCode
from zzol_relay.streams.hub.announcements import Disconnect
from zzol_relay.streams.operations.hub_directory import HubDirectory

__all__ = ["LOGIN_CHANGED", "user_of", "watch_logins"]

_log = get_logger("zzol_relay.hub")

LOGIN_CHANGED = "a login has ended; connect again"


def user_of(session_key: str | None) -> Any:
    """The user who is logged in and active, or an ``AnonymousUser``. It asks the database."""
    data = _Copy(import_module(settings.SESSION_ENGINE).SessionStore(session_key).items() if session_key else ())
    try:
        user = auth.get_user(cast(Any, SimpleNamespace(session=data)))
    except ObjectDoesNotExist:
        # A backend should return None for a user that is gone, but not all do.
        return user_of(None)
    return user if not user.is_authenticated or getattr(user, "is_active", True) else user_of(None)


class _Copy(dict[str, Any]):
    """Django may give a session a new key while it checks it. A WebSocket could not tell the browser that key."""

    def flush(self) -> None:
        """Left to the next request."""

    cycle_key = flush


def watch_logins() -> None:
    auth.user_logged_out.connect(_logged_out)
    post_save.connect(_saved, sender=settings.AUTH_USER_MODEL)
    post_delete.connect(_deleted, sender=settings.AUTH_USER_MODEL)


def _logged_out(user: Any, request: Any = None, **signal: Any) -> None:
    if user is None:
        return
    reconnect = functools.partial(_reconnect_after_commit, user, DEFAULT_DB_ALIAS)
    session = getattr(request, "session", None)
    if getattr(session, "session_key", None) is None:
        reconnect()
    else:
        # Django sends the signal while the session is still valid. A client that came back at once would get in.
        _after_flush(session, reconnect)


def _after_flush(session: Any, then: Callable[[], None]) -> None:
    originals = session.flush, session.aflush

    def flush() -> None:
        session.flush, session.aflush = originals
        session.flush()
        then()

    async def aflush() -> None:
        session.flush, session.aflush = originals
        await session.aflush()
        await sync_to_async(then)()

    session.flush, session.aflush = flush, aflush


def _saved(instance: Any, created: bool, raw: bool, using: str, **signal: Any) -> None:
    if not created and not raw and not getattr(instance, "is_active", True):
        _reconnect_after_commit(instance, using)


def _deleted(instance: Any, using: str, **signal: Any) -> None:
    _reconnect_after_commit(instance, using)


def _reconnect_after_commit(user: Any, using: str) -> None:
    # Tests need no Redis, and should not find callbacks of ours.
    if not in_tests() or any(config.autostart for config in configs().values()):
        transaction.on_commit(functools.partial(_reconnect, str(user.pk)), using=using)


def _reconnect(user: str) -> None:
    """All connections of the user close. Those with a session that is still valid come back, and lose nothing."""
    try:
        for alias in configs():
            if (relay := get_relay(alias)).circuit == "closed":
                order = Disconnect(user, None, CloseCode.FORCE_RECONNECT.value, LOGIN_CHANGED)
                HubDirectory(relay.settings, relay._process.redis).announce(order)
    except RelayError as error:
        _log.warning(
            "could not tell the hubs that a login has ended; they notice it later", extra={"error": str(error)}
        )
