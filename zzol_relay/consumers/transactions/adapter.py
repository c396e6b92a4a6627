"""Open a consumer's transactions, hiding the difference between sync and async handlers from other modules.

Transaction code is always synchronous. It runs on a thread for a ``def`` handler, and in a SQLAlchemy greenlet for an
``async def`` handler. This module also sets up pool limits, the isolation level, routing and the timeout.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, TypeVar, TypeVarTuple

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import StatementError
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from zzol_relay.base.background.event_loop import call_isolated
from zzol_relay.base.background.executors import ResilientExecutor
from zzol_relay.base.background.tasks import end_tasks
from zzol_relay.base.background.user_code import clear_stray_cancellations, run_owned
from zzol_relay.base.database.connections.application.pool_share import PoolShare
from zzol_relay.base.database.connections.application.tcp_limits import checking_out, limit_permanently, prepare_pool
from zzol_relay.base.database.connections.errors import is_denied, is_read_only
from zzol_relay.base.database.sqlalchemy_private import check_commit_preparation
from zzol_relay.base.database.sqlalchemy_versions import await_
from zzol_relay.base.errors import ConfigurationError
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.consumers.context import ConsumerContext
from zzol_relay.consumers.handler_calls import HandlerCalls, converting_exit_exceptions
from zzol_relay.consumers.monitoring.handler_span import HandlerSpan
from zzol_relay.consumers.sessions import Scope, SessionScope, handler_session_class
from zzol_relay.consumers.sql.idle_limit import IdleLimit, Keepalive
from zzol_relay.consumers.sql.isolation import read_committed
from zzol_relay.consumers.sql.kept_connections import Borrower, KeptConnections, StaleConnectionError
from zzol_relay.consumers.sql.routing import Routing
from zzol_relay.consumers.targets import HandlerFunction
from zzol_relay.consumers.timeouts import HandlerTimeout
from zzol_relay.consumers.transactions.gate import Gate
from zzol_relay.consumers.transactions.guard import SessionGuard
from zzol_relay.consumers.transactions.late_use import LateWrites
from zzol_relay.consumers.transactions.stores import ConsumerStores
from zzol_relay.consumers.transactions.transaction import Transaction
from zzol_relay.consumers.unfinished_work import call_and_await, call_and_wait, watched_session_class

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

_RETURN_INTERVAL_SECONDS = 1.0


class TransactionAdapter:
    """Opens one consumer's transactions on the application's ``engine``. ``share`` limits its use of the pool."""

    def __init__(
        self, context: ConsumerContext, engine: Engine | AsyncEngine, stores: ConsumerStores, share: PoolShare
    ) -> None:
        consumer = context.consumer
        if consumer.is_async != isinstance(engine, AsyncEngine):
            needs = "an AsyncEngine" if consumer.is_async else "an Engine"
            got = "an Engine" if consumer.is_async else "an AsyncEngine"
            raise ConfigurationError(
                f"consumer {consumer.name!r}: {consumer.kind_of_handler} handler needs"
                f" {needs}, and this relay was given {got}; change the handler, or create the relay with {needs}"
            )
        if consumer.timeout is not None:
            check_commit_preparation()
        self.shares = consumer.shares
        """Whether several handlers may run in one transaction."""
        self._consumer = consumer
        self._is_async = consumer.is_async
        self._stores = stores
        self._database_timeout = context.settings.database_timeout
        bind = read_committed(engine)
        self._bind: Any = bind
        self._sync_bind = bind.sync_engine if isinstance(bind, AsyncEngine) else bind
        self._engine = engine.sync_engine if isinstance(engine, AsyncEngine) else engine
        self._routing = Routing(stores.inbox.tables, self._engine, self._bind)
        self._share = share
        self._late_writes = LateWrites(consumer.name)
        self._threads: ResilientExecutor | None = None
        self._keepalive = Keepalive(is_async=self._is_async)
        self._is_sqlite = engine.dialect.name == "sqlite"
        # SQLite allows only one writer at a time.
        self.concurrency = 1 if self._is_sqlite else context.settings.consumer_concurrency
        # Leave at least half of the connections for live events.
        self.max_replays = share.max_slots // 2
        can_keep = not self._is_sqlite and consumer.begin is None
        self._kept = KeptConnections(self._sync_bind, share) if can_keep else None
        self._supervisor = context.supervisor
        self._upkeep: asyncio.Task[None] | None = None

    def start(self) -> None:
        # A task's replays run their callbacks beside those of live events.
        concurrency = 2 * self.concurrency
        prepare_pool(self._engine)
        self._share.consumers.add(self._consumer.name)
        self._keepalive.start(concurrency)
        if not self._is_async:
            self._threads = ResilientExecutor(f"consumer-{self._consumer.name}", concurrency)
        if self._kept is not None:
            self._kept.open()
            self._upkeep = self._supervisor.start_task(
                self._keep_returning(self._kept),
                name=f"zzol-relay-consumer {self._consumer.name} connections",
                is_needed=lambda task: task is self._upkeep,
            )

    async def stop(self) -> None:
        """Shut down the thread pool without interrupting running transactions."""
        self._share.consumers.discard(self._consumer.name)
        self._keepalive.stop()
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
        upkeep = self._upkeep
        self._upkeep = None
        if self._kept is not None and upkeep is not None:
            await end_tasks([upkeep])
            await greenlet_spawn(self._kept.close)

    def run(self, function: Callable[[*Arguments], T], *arguments: *Arguments) -> Awaitable[T]:
        """Run a function that opens a transaction: in a greenlet for an async handler, otherwise on a thread.

        Each call gets a copy of the context, so a variable that a handler sets can't reach later transactions.
        """
        if self._is_async:
            return run_owned(functools.partial(greenlet_spawn, function, *arguments))
        loop = asyncio.get_running_loop()

        def in_own_context() -> T:
            return contextvars.copy_context().run(function, *arguments)

        return loop.run_in_executor(self._threads, call_isolated, loop, in_own_context)

    @contextmanager
    def begin(
        self,
        span: HandlerSpan,
        handler: HandlerFunction | None = None,
        *,
        may_keep: bool = False,
        is_replay: bool = False,
    ) -> Iterator[Transaction[HandlerCalls]]:
        """Open a transaction for handlers. Commit at the end of the block, or roll back on an exception.

        If ``handler`` is given, the transaction calls it instead of the consumer's handler. With ``may_keep``, it may
        use a kept connection, and the caller must start again after a ``StaleConnectionError``.
        """
        shares = self.shares
        handler = self._consumer.target.in_transaction if handler is None else handler
        assert handler is not None
        if self._consumer.begin is None:
            kept = self._kept if may_keep else None
            opened = self._session_scope(span, handler, kept, shares=shares, is_replay=is_replay)
        else:
            opened = self._foreign_scope(span, handler)
        with opened as scope:
            handlers = HandlerCalls(scope, self._stores.inbox, span, shares=shares)
            has_fast_path = not self._is_sqlite and scope.keeps_isolation_level()
            yield Transaction(self._consumer, self._stores, scope.connection, handlers, has_fast_path=has_fast_path)

    def store_failure(self, work: Callable[[Transaction[Any]], T]) -> Awaitable[T]:
        """Run and commit ``work``, which calls no handler."""

        def transact() -> T:
            with self._begin_without_session() as transaction:
                result = work(transaction)
                transaction.finish()
            return result

        return self.run(transact)

    @contextmanager
    def _begin_without_session(self) -> Iterator[Transaction[Any]]:
        """Open a transaction for storing a failure.

        This bypasses the handler's session, because its class or listeners may have caused the failure.
        """
        if self._consumer.begin is not None:
            with self.begin(HandlerSpan()) as transaction:
                yield transaction
            return
        with self._pool_slot(), converting_exit_exceptions(), _HidingParameters(), ExitStack() as stack:
            with checking_out(self._database_timeout):
                connection = stack.enter_context(self._sync_bind.begin())
            with _discarding_unwritable_connection(connection):
                IdleLimit(connection)
                yield Transaction[Any](self._consumer, self._stores, connection, handlers=None)

    @contextmanager
    def _foreign_scope(self, span: HandlerSpan, handler: HandlerFunction) -> Iterator[Scope]:
        """Open a transaction through another ORM, such as Django's."""
        assert self._consumer.begin is not None
        call_handler = functools.partial(call_and_wait, handler, None)
        with span, converting_exit_exceptions(), self._consumer.begin(call_handler) as scope, _HidingParameters():
            limit_permanently(scope.connection.connection.dbapi_connection, self._database_timeout)
            self._keepalive.pings.add(scope.keep_alive)
            try:
                yield scope
            finally:
                self._keepalive.pings.discard(scope.keep_alive)

    @contextmanager
    def _session_scope(
        self,
        span: HandlerSpan,
        handler: HandlerFunction,
        kept: KeptConnections | None,
        *,
        shares: bool,
        is_replay: bool,
    ) -> Iterator[Scope]:
        consumer = self._consumer
        timeout = None if consumer.timeout is None else HandlerTimeout(consumer.name, consumer.timeout)
        gate = Gate(is_async=self._is_async, max_wait=self._database_timeout)
        guard = SessionGuard(gate, self._late_writes)
        borrower = Borrower(guard.leaves_connection_reusable)
        scope = None
        self._keepalive.pings.add(guard.keep_alive)
        try:
            with (
                self._pool_slot(is_replay=is_replay),
                self._session(handler, gate, timeout) as (session, call_handler),
                span,
                converting_exit_exceptions(),
                _HidingParameters(),
                session.begin() as transaction,
                _discarding_unwritable_connection(session),
            ):
                with checking_out(self._database_timeout), nullcontext() if kept is None else borrower:
                    scope = SessionScope(
                        session,
                        transaction,
                        call_handler,
                        routing=self._routing,
                        guard=guard,
                        timeout=timeout,
                        shares=shares,
                    )
                yield scope
                scope.prepare_for_commit()
                if timeout is not None and scope.flushes_in_commit:
                    timeout.enforce_until_commit(transaction, scope.connection)
        except Exception as error:
            if scope is not None:
                scope.objects.undo_transaction()
            if kept is not None:
                kept.count(is_reusable=False)
                if borrower.got_stale_connection and not span.has_begun:
                    kept.return_all()
                    raise StaleConnectionError from error
            raise
        else:
            if kept is not None:
                kept.count(is_reusable=guard.leaves_connection_reusable())
        finally:
            self._keepalive.pings.discard(guard.keep_alive)
            guard.retire()

    @contextmanager
    def _session(
        self, handler: HandlerFunction, gate: Gate, timeout: HandlerTimeout | None
    ) -> Iterator[tuple[Session, Callable[[InboundEvent], object]]]:
        """Yield a new session, and a function that calls the handler with it."""
        chosen: Any = self._consumer.session_class
        session_class = handler_session_class(chosen)
        if not self._is_async:
            with session_class(self._bind, expire_on_commit=False) as session:
                yield session, functools.partial(call_and_wait, handler, session)
            return
        outer = watched_session_class(chosen)(self._bind, expire_on_commit=False, sync_session_class=session_class)

        def call_handler(event: InboundEvent) -> None:
            try:
                await_(call_and_await(handler, outer, event))
            except Exception:
                clear_stray_cancellations()
                raise
            clear_stray_cancellations()

        try:
            with _Awaited(outer):
                try:
                    yield outer.sync_session, call_handler
                finally:
                    gate.admit_own_tasks()
        finally:
            if timeout is not None:
                await_(timeout.release_locks(self._database_timeout))

    async def _keep_returning(self, kept: KeptConnections) -> None:
        while True:
            await asyncio.sleep(_RETURN_INTERVAL_SECONDS)
            if kept.has_unused:
                await self.run(kept.return_unused)

    def _pool_slot(self, *, is_replay: bool = False) -> AbstractContextManager[None]:
        if self._is_async:
            return _Awaited(self._share.async_slot(self._consumer.name, is_replay=is_replay))
        return self._share.slot(self._consumer.name, is_replay=is_replay)


class _Awaited:
    """Lets synchronous code in a SQLAlchemy greenlet use an async context manager."""

    def __init__(self, manager: AbstractAsyncContextManager[object]) -> None:
        self._manager = manager

    def __enter__(self) -> None:
        await_(self._manager.__aenter__())

    def __exit__(self, *error: Any) -> None:
        await_(self._manager.__aexit__(*error))


@contextmanager
def _discarding_unwritable_connection(holder: Session | Connection) -> Iterator[None]:
    """Invalidate the connection if its server is read-only or denies access.

    Otherwise the application's pool would keep reusing a connection to that server, or one with outdated privileges.
    """
    try:
        yield
    except StatementError as error:
        if is_read_only(error) or is_denied(error):
            holder.invalidate()
        raise


class _HidingParameters:
    """Keeps a failed statement's parameters out of the logs, because they may contain payload data."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, StatementError):
            error.hide_parameters = True
