"""Resolve hub clients to Django users, and pass those users to callbacks. Code that uses the ORM runs on threads."""

from __future__ import annotations

import asyncio
import functools
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple, TypeVar, cast

from asgiref.sync import iscoroutinefunction, sync_to_async
from django import db
from django.db import connections, transaction
from django.utils.encoding import is_protected_type

from zzol_relay.app.internals import process_of
from zzol_relay.base.background.callables import without_partials
from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.background.user_code import call_contained
from zzol_relay.base.batches import batched
from zzol_relay.base.database.connections.errors import is_outage
from zzol_relay.django.consistent_reads import begin_consistent_read
from zzol_relay.django.data import to_json_values
from zzol_relay.django.databases import borrowed
from zzol_relay.django.handshakes import Socket
from zzol_relay.django.logins import LOGIN_CHANGED
from zzol_relay.django.relays import get_relay
from zzol_relay.django.replicas import reading_from_primary
from zzol_relay.django.sessions import SessionStoreError, user_of
from zzol_relay.django.threads import end_manual_transactions, like_a_request
from zzol_relay.hub import Client, CloseCode, Grant, Member, Snapshot, TokenError
from zzol_relay.hub.rooms.snapshot import RecordedSnapshot
from zzol_relay.hub.sql.snapshots import last_recorded
from zzol_relay.hub.wire.codes import UnsubscribeCode, try_again

T = TypeVar("T")

_THREADS = 8
_SESSION_BATCH_SIZE = 50
_MAX_RECHECK_DUTY_CYCLE = 0.1
"""Target fraction of time spent revalidating sessions. The sleep between batches is capped at one second."""


class _Account(NamedTuple):
    user: Any
    access: int
    """A hash of the user's fields and permissions, on which the callbacks' decisions may depend."""


class Users:
    """The thread pool and login options that the clients of one hub share."""

    def __init__(self, anonymous: bool, info: Callable[[Any], Any] | None) -> None:
        self.anonymous = anonymous
        self.info = info
        self._threads = ResilientExecutor("hub-django", _THREADS)

    async def on_thread(self, work: Callable[[], T]) -> T:
        def run() -> T:
            with like_a_request():
                try:
                    return call_contained(work)
                finally:
                    end_manual_transactions()

        return await asyncio.get_running_loop().run_in_executor(self._threads, run)

    async def revalidate_sessions(self, clients: Sequence[Client]) -> None:
        """Disconnect clients that are no longer logged in, and apply the changes to the other clients' users."""
        # The ORM's async methods share one thread, and no request cycle ever cleans up that thread's connection.
        await sync_to_async(db.close_old_connections)()
        by_session: dict[str | None, list[Client]] = {}
        for client in clients:
            if client.user:
                by_session.setdefault(_login(client).session_key, []).append(client)
        keys, failure = list(by_session), None
        for some in batched(keys, _SESSION_BATCH_SIZE):
            began = time.monotonic()
            for key, account in zip(some, await self.on_thread(functools.partial(_accounts_of, some)), strict=True):
                if isinstance(account, Exception):
                    failure = account
                    continue
                for client in by_session[key]:
                    if _user_id(account.user) == client.user:
                        _login(client).update(client, account)
                    else:
                        client.close(CloseCode.FORCE_RECONNECT, LOGIN_CHANGED)
            await asyncio.sleep(min(1.0, (time.monotonic() - began) / _MAX_RECHECK_DUTY_CYCLE))
        if failure is not None:
            raise failure

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


class Login:
    """Holds one client's session key and user. The hub calls this object to authenticate the client."""

    def __init__(self, users: Users, session_key: str | None, socket: Socket | None) -> None:
        self.session_key = session_key
        self.user: Any = None
        self._access = 0
        self._asked_with: weakref.WeakKeyDictionary[Member, int] = weakref.WeakKeyDictionary()
        self._users = users
        self._socket = socket
        self._lock = asyncio.Lock()

    async def __call__(self, client: Client) -> Grant:
        if self._socket is not None:
            self._socket.client = client
        return await self.on_thread(self._load)

    async def on_thread(self, work: Callable[[], T]) -> T:
        """Run ``work`` in the thread pool, one call per client at a time, so that no client starves the others."""
        async with self._lock:
            return await self._users.on_thread(work)

    def user_for(self, who: Member | Client) -> Any:
        """Return the user to pass to a callback, and remember on which state of the user a member's join relies."""
        if isinstance(who, Member):
            self._asked_with.setdefault(who, self._access)
        return self.user

    def update(self, client: Client, account: _Account) -> None:
        """Take the reloaded user. If it has changed, make the client subscribe again, so that the callbacks decide."""
        previous = self._access
        self.user, self._access = account
        for member in tuple(client.members.values()):
            if self._asked_with.get(member, previous) != account.access:
                member.unsubscribe("the user has changed", code=UnsubscribeCode.SUBSCRIBE_AGAIN)

    def _load(self) -> Grant:
        try:
            self.user, self._access = _account_of(self.session_key)
        except (db.Error, SessionStoreError) as error:
            if isinstance(error, SessionStoreError) or is_outage(error):
                raise try_again("temporarily unavailable") from error
            raise
        user = self.user
        if not user.is_authenticated and not self._users.anonymous:
            raise TokenError("log in first")
        return Grant(_user_id(user), info=None if self._users.info is None else to_json_values(self._users.info(user)))


def with_user(callback: Callable[..., Any], *, on_primary: bool = False) -> Callable[..., Awaitable[Any]]:
    """Wrap a hub callback so that it receives the Django user first. Synchronous callbacks run on a thread.

    With ``on_primary``, the callback doesn't read from replicas.
    """
    routing = reading_from_primary if on_primary else nullcontext
    is_async = iscoroutinefunction(callback) or iscoroutinefunction(type(without_partials(callback)).__call__)

    async def call(who: Member | Client, *arguments: Any) -> Any:
        login = _login(who.client if isinstance(who, Member) else who)
        user = login.user_for(who)

        def work() -> Any:
            with routing():
                return callback(user, who, *arguments)

        result = work() if is_async else await login.on_thread(work)
        # A decorator can make an async callback look synchronous. Its coroutine must still be awaited, because
        # coroutine objects are truthy and would authorize everyone.
        if not isinstance(result, Awaitable):
            return result
        with routing():
            return await result

    return call


def with_consistent_sequence(
    alias: str, read: Callable[[Any, Member], Any]
) -> Callable[[Any, Member], Snapshot | None]:
    """Wrap ``read``, so that the state and the channel's sequence come from one consistent database snapshot."""

    def snapshot(user: Any, member: Member) -> Snapshot | None:
        began = time.monotonic()
        wrapper, tables = connections[alias], process_of(get_relay(alias)).database.tables
        # With AUTOCOMMIT = False, a savepoint would begin the transaction before its isolation level is set.
        with transaction.atomic(using=alias, savepoint=False):
            begin_consistent_read(wrapper, keep_serializable=False)
            sequence = last_recorded(borrowed(wrapper), tables, member.channel)
            with reading_from_primary():
                state = read(user, member)
            return (
                state
                if state is None or isinstance(state, Snapshot)
                else RecordedSnapshot.read_at(began, to_json_values(state), None, sequence)
            )

    return snapshot


def _accounts_of(session_keys: Sequence[str | None]) -> list[_Account | Exception]:
    """Return an account or an exception for each session, so that one bad session doesn't block checking the rest."""
    accounts: list[_Account | Exception] = []
    for key in session_keys:
        try:
            accounts.append(_account_of(key))
        except Exception as error:
            if is_outage(error):
                raise
            accounts.append(error)
    return accounts


def _account_of(session_key: str | None) -> _Account:
    user = user_of(session_key)
    if not hasattr(user, "_meta"):
        return _Account(user, 0)
    ignored = {"last_login", *user.get_deferred_fields()}
    fields = [_comparable(each, user) for each in user._meta.concrete_fields if each.attname not in ignored]
    # Django caches the permissions on this user object, so callbacks see exactly the ones in the hash.
    with reading_from_primary():
        permissions = user.get_all_permissions() if hasattr(user, "get_all_permissions") else ()
    return _Account(user, hash((repr(fields), frozenset(permissions))))


def _comparable(field: Any, user: Any) -> Any:
    """Return a field's value as Django's serializers do. Some fields, such as ``BinaryField``, can't convert None."""
    value = field.value_from_object(user)
    return value if is_protected_type(value) else field.value_to_string(user)


def _login(client: Client) -> Login:
    return cast(Login, client.identify)


def _user_id(user: Any) -> str:
    return str(user.pk) if user.is_authenticated else ""
