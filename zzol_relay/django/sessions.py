"""Look up a session's user. A session store outage raises an exception, so that it isn't mistaken for a logout."""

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
    """The session store is unavailable, so the login can't be verified."""


def user_of(session_key: str | None) -> Any:
    """Return the session's user if logged in and active, or an ``AnonymousUser`` otherwise.

    Raises ``SessionStoreError`` or a database error if the lookup fails.
    """
    # A lagging replica may be missing a new session, or still have a deleted one.
    with reading_from_primary():
        session = _DetachedSession(_load(session_key) if session_key else {})
        try:
            user = auth.get_user(cast(Any, SimpleNamespace(session=session)))
        except ObjectDoesNotExist:
            # Authentication backends should return None for a deleted user, but some raise instead.
            return user_of(None)
    return user if not user.is_authenticated or getattr(user, "is_active", True) else user_of(None)


class _DetachedSession(dict[str, Any]):
    """A detached copy of a session.

    Django may rotate a session's key while verifying it, and a WebSocket has no way to update the browser's cookie.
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
        # Unlike load(), exists() propagates cache errors. It also checks that the key is safe to use as a file name.
        store.exists(session_key)
        if isinstance(store, file_sessions.SessionStore):
            _require_readable_file(store, session_key)
        is_silent = isinstance(store, cache_sessions.SessionStore) and _cache_hides_an_outage()
    except (InvalidCacheKey, SuspiciousOperation, UnicodeError):
        # No session can have this key.
        return
    except Exception as error:
        # The error's text may contain the session key, which is a secret.
        raise SessionStoreError(f"Django's session store is unavailable: {type(error).__name__}") from None
    if is_silent:
        raise SessionStoreError("Django's session cache is unavailable")


def _require_readable_file(store: Any, session_key: str) -> None:
    """Raise ``OSError`` if the session file can't be read, unless it simply doesn't exist.

    Django treats every ``OSError`` as a missing session, even "too many open files".
    """
    try:
        Path(store.storage_path, store.file_prefix + session_key).read_bytes()
    except FileNotFoundError:
        # The whole folder may be unavailable.
        os.stat(store.storage_path)
    except OSError as error:
        if error.errno != errno.ENAMETOOLONG:
            raise


def _cache_hides_an_outage() -> bool:
    """Detect a cache outage using a probe key.

    A cache can be configured to swallow errors, as with django-redis's ``IGNORE_EXCEPTIONS``. An outage then looks like
    a cache miss.
    """
    cache = caches[settings.SESSION_CACHE_ALIAS]
    if isinstance(cache, DummyCache) or cache.get(_PROBE):
        return False
    try:
        cache.set(_PROBE, True)
    except Exception:
        # The cache is full or read-only. Since it evidently raises errors, the earlier misses were genuine.
        return False
    return not cache.get(_PROBE)
