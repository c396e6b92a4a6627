"""Notify hubs when a user logs out or loses access. Errors here must never break the logout or ``save()`` call."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from asgiref.sync import sync_to_async
from django.apps import apps
from django.contrib import auth
from django.db import connections, router
from django.db.models.signals import class_prepared, post_delete, post_save

from zzol_relay.app.internals import process_of
from zzol_relay.base.interruptions import is_interruption
from zzol_relay.base.log import get_logger
from zzol_relay.django.config import configs
from zzol_relay.django.private import in_tests
from zzol_relay.django.relays import get_relay
from zzol_relay.django.transactions import after_commit
from zzol_relay.hub.wire.codes import CloseCode

_log = get_logger("zzol_relay.hub")

LOGIN_CHANGED = "a login has ended; connect again"


def watch_logins() -> None:
    auth.user_logged_out.connect(_logged_out)
    # The signal's sender is the class that was saved or deleted, which may be a proxy, child or parent of the user
    # model. Connect to each one, because a catch-all receiver would make Django load every row it deletes in any model.
    for model in apps.get_models():
        _watch_model(model)
    class_prepared.connect(_watch_model)


def _watch_model(sender: Any, **signal: Any) -> None:
    # Skip the historical models that migrations create, which have their own app registry.
    if sender._meta.apps is apps and _has_users(sender):
        post_save.connect(_saved, sender=sender)
        post_delete.connect(_deleted, sender=sender)


def _has_users(model: Any) -> bool:
    table_of_users: Any = auth.get_user_model()._meta.concrete_model
    return issubclass(model, table_of_users) or issubclass(table_of_users, model._meta.concrete_model)


def _should_notify_hubs() -> bool:
    """Return False in tests unless ``autostart`` is on, so that tests don't need Redis."""
    return not in_tests() or any(config.autostart for config in configs().values())


def _logged_out(user: Any, request: Any = None, **signal: Any) -> None:
    if getattr(user, "pk", None) is None or not _should_notify_hubs():
        return
    session = getattr(request, "session", None)
    reconnect = functools.partial(_reconnect_after_logout, session, str(user.pk))
    if getattr(session, "session_key", None) is None:
        reconnect()
    else:
        # Wait for the session flush. Django sends this signal while the session is still valid, so a client that
        # reconnected immediately would be accepted.
        _after_flush(session, reconnect)


def _after_flush(session: Any, then: Callable[[], None]) -> None:
    original_flush = session.flush
    original_aflush = session.aflush

    def restore() -> None:
        session.flush = original_flush
        session.aflush = original_aflush

    def flush() -> None:
        restore()
        session.flush()
        then()

    async def aflush() -> None:
        restore()
        await session.aflush()
        await sync_to_async(then)()

    session.flush = flush
    session.aflush = aflush


def _reconnect_after_logout(session: Any, user: str) -> None:
    """Reconnect the user once the session is deleted: after the commit for a database session, otherwise now."""
    model = getattr(session, "model", None)
    if model is None:
        _reconnect([user])
    else:
        after_commit(connections[router.db_for_write(model)], _reconnect, user)


def _saved(instance: Any, created: bool, using: str, **signal: Any) -> None:
    # With multi-table inheritance, a new child row can belong to an existing user.
    is_new_user = created and instance._meta.concrete_model is auth.get_user_model()._meta.concrete_model
    if is_new_user or not _should_notify_hubs():
        return
    try:
        is_shut_out = not _is_accepted(instance) or _is_hidden(instance, using)
    except Exception as error:
        if is_interruption(error):
            raise
        _log.warning("could not check whether a user may still log in", extra={"error": type(error).__name__})
        return
    if is_shut_out:
        after_commit(connections[using], _reconnect, _user_id(instance))


def _deleted(instance: Any, using: str, **signal: Any) -> None:
    if _should_notify_hubs():
        after_commit(connections[using], _reconnect, _user_id(instance))


def _is_accepted(user: Any) -> bool:
    """Return whether the user may still log in. If unsure, return False, which at worst causes a reconnect."""
    is_active: Any = getattr(user, "is_active", True)
    # save() also accepts truthy values that can be stored as false, such as "False", "0" or ~F("is_active").
    if not is_active or isinstance(is_active, str) or hasattr(is_active, "resolve_expression"):
        return False
    if not isinstance(user, auth.get_user_model()):
        return True
    # A custom backend may apply its own rule, such as checking a "banned" field.
    backends: list[Any] = [each for each in auth.get_backends() if hasattr(each, "user_can_authenticate")]
    return not backends or any(backend.user_can_authenticate(user) for backend in backends)


def _is_hidden(user: Any, using: str) -> bool:
    """Return whether the default manager, which authentication uses, excludes this user, as after a soft delete."""
    users = auth.get_user_model()._default_manager.using(using)
    has_filter = bool(users.query.where)
    return has_filter and not users.filter(pk=_user_id(user)).exists()


def _user_id(user: Any) -> str:
    """Return the user model's primary key as a string. For a child model, this may differ from ``user.pk``."""
    key: Any = auth.get_user_model()._meta.pk
    return str(key.to_python(getattr(user, key.attname, user.pk)))


def _reconnect(users: list[str]) -> None:
    """Close all of these users' connections. Clients with a valid session reconnect without losing events."""
    with _logging_failure():
        for alias in configs():
            with _logging_failure():
                _notify_hubs(alias, users)


@contextmanager
def _logging_failure() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if is_interruption(error):
            raise
        _log.warning(
            "could not tell the hubs that a login has ended; they notice it later", extra={"error": str(error)}
        )


def _notify_hubs(alias: str, users: list[str]) -> None:
    """Send a disconnect command for each user, stopping at the first error.

    Otherwise, a bulk delete during a Redis outage would wait for ``redis_timeout`` once per user.
    """
    from zzol_relay.hub.redis.announcements import Disconnect
    from zzol_relay.hub.redis.directory import HubDirectory

    relay = get_relay(alias)
    if relay.circuit == "closed":
        hubs = HubDirectory(relay.settings, process_of(relay).redis)
        for user in users:
            hubs.announce(Disconnect(user, None, CloseCode.FORCE_RECONNECT.value, LOGIN_CHANGED))
