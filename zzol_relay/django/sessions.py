"""Finds the user of a session. An outage of the session store raises, so that it is not mistaken for a logout."""

from __future__ import annotations

import errno
import os
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from django.conf import settings
from django.contrib import auth
from django.contrib.sessions.backends import cache as cache_sessions
from django.contrib.sessions.backends import db as database_sessions
from django.contrib.sessions.backends import file as file_sessions
from django.core.cache import InvalidCacheKey, caches
from django.core.cache.backends.dummy import DummyCache
from django.core.exceptions import ObjectDoesNotExist, SuspiciousOperation

from zzol_relay.base.errors import RelayError
from zzol_relay.django.replicas import reading_from_primary

_PROBE = "zzol_relay.probe"


class SessionStoreError(RelayError):
    """The store of the sessions does not answer, so nobody knows whether a login is valid."""


def user_of(session_key: str | None) -> Any:
    """The user who is logged in and active, or an ``AnonymousUser``.

    Raises ``SessionStoreError``, and the errors of the database.
    """
    # A replica may not have a login yet, or still have one that has ended.
    with reading_from_primary():
        session = _Copy(_load(session_key) if session_key else {})
        try:
            user = auth.get_user(cast(Any, SimpleNamespace(session=session)))
        except ObjectDoesNotExist:
            # A backend should return None for a user that is gone, but not all do.
            return user_of(None)
    return user if not user.is_authenticated or getattr(user, "is_active", True) else user_of(None)


class _Copy(dict[str, Any]):
    """A detached copy of a session.

    Django may give a session a new key while it checks it. A WebSocket could not tell the browser that key.
    """

    def flush(self) -> None:
        """Do nothing. The next HTTP request changes the real session."""

    cycle_key = flush


def _load(session_key: str) -> dict[str, Any]:
    new_store = import_module(settings.SESSION_ENGINE).SessionStore
    store = new_store(session_key)
    data = dict(store.items())
    raises_by_itself = isinstance(store, database_sessions.SessionStore)
    if data or raises_by_itself:
        return data
    # Other stores, such as the cache, swallow their errors and return an empty session.
    _require_available(store, session_key)
    # The store may have recovered since the first read.
    return dict(new_store(session_key).items())


def _require_available(store: Any, session_key: str) -> None:
    try:
        # Unlike load(), this lets the errors of a cache through. It also checks that the key is safe as a file's name.
        store.exists(session_key)
        if isinstance(store, file_sessions.SessionStore):
            _require_readable_file(store, session_key)
        is_silent = isinstance(store, cache_sessions.SessionStore) and _cache_hides_an_outage()
    except (InvalidCacheKey, SuspiciousOperation, UnicodeError):
        # No session can have this key.
        return
    except Exception as error:
        # The error's text may contain the session key, which is a secret.
        raise SessionStoreError(f"the store of the sessions does not answer: {type(error).__name__}") from None
    if is_silent:
        raise SessionStoreError("the cache of the sessions does not answer")


def _require_readable_file(store: Any, session_key: str) -> None:
    """Raises ``OSError``. Django takes every such error for a missing file, also "too many open files"."""
    try:
        Path(store.storage_path, store.file_prefix + session_key).read_bytes()
    except FileNotFoundError:
        # The whole folder may be unavailable.
        os.stat(store.storage_path)
    except OSError as error:
        if error.errno != errno.ENAMETOOLONG:
            raise


def _cache_hides_an_outage() -> bool:
    """Detect an outage with a probe key.

    A cache can be told to swallow errors, as by ``IGNORE_EXCEPTIONS`` of django-redis. It then finds nothing.
    """
    cache = caches[settings.SESSION_CACHE_ALIAS]
    if isinstance(cache, DummyCache) or cache.get(_PROBE):
        return False
    try:
        cache.set(_PROBE, True)
    except Exception:
        # The cache is full or read-only. But it reports its errors, and so its reads were answered.
        return False
    return not cache.get(_PROBE)
