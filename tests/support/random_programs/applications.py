"""The application around a program: its transactions, its connection pool, and a relay with consumers."""

import asyncio
import dataclasses
import importlib
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, contextmanager

from sqlalchemy import Column, Integer, create_engine, event, insert, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session
from sqlalchemy.util import greenlet_spawn

from tests.support.consumers import FAST
from tests.support.random_programs.execution import resolved
from tests.support.tracers import TRACERS
from tests.support.waiting import MAX_WAIT
from zzol_relay import Stream
from zzol_relay.consumers.sql import kept_connections
from zzol_relay.telemetry import ConsumerDeadLettered, ConsumerHandled

CONSUMERS = {"own transactions": "alone", "shared transactions": "together"}
"""The name of each consumer, which is also that of its stream."""
SETTINGS = FAST | {"commit_wait": 0}
"""Events that are committed with SQL may be left to the poller. Later commits in their channels would wait for it."""
_POOL_SIZE = 5
"""The smallest pool in which a consumer keeps connections while the program uses one."""
_SERIALIZABLE = "SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"


@dataclasses.dataclass(frozen=True)
class Setup:
    """One way in which an application chooses its isolation level, or traces its statements."""

    name: str
    arguments: dict = dataclasses.field(default_factory=dict)
    execution_options: dict = dataclasses.field(default_factory=dict)
    on_connect: str | None = None
    may_set_pool_level: bool = True
    """False if SQLAlchemy would overwrite a level set with SQL, or the manual says not to set one."""
    tracer: str | None = None


SETUPS = (
    Setup("the default level"),
    Setup("a connect listener that sets SERIALIZABLE", on_connect=_SERIALIZABLE),
    Setup("an engine with SERIALIZABLE", {"isolation_level": "SERIALIZABLE", "pool_pre_ping": True}),
    Setup("an engine with READ COMMITTED", {"isolation_level": "READ COMMITTED"}, may_set_pool_level=False),
    Setup("an init_command that sets SERIALIZABLE", {"connect_args": {"init_command": _SERIALIZABLE}}),
    Setup("an execution option", execution_options={"isolation_level": "READ UNCOMMITTED"}, may_set_pool_level=False),
    Setup("an engine with AUTOCOMMIT", {"isolation_level": "AUTOCOMMIT"}, may_set_pool_level=False),
)
TRACED_SETUPS = tuple(Setup(tracer, tracer=tracer) for tracer in TRACERS)


class _Base(DeclarativeBase):
    pass


class _Parent(_Base):
    __tablename__ = "parent"
    id = Column(Integer, primary_key=True)
    amount = Column(Integer)


class Consumers:
    """Passes functions to the relay's consumers, each of which calls one as its handler."""

    def __init__(self, redis_client, pause):
        self._redis = redis_client
        self._pause = pause
        self._functions: dict[str, Callable] = {}
        self._unfinished = 0
        self._lock = threading.Lock()

    def submit(self, sharing, key, functions):
        """Publish an event for each function, all at once, so that they can share a transaction."""
        stream = CONSUMERS[sharing]
        with self._redis.pipeline() as pipeline:
            for sequence, function in enumerate(functions, 1):
                event_id = str(uuid.uuid4())
                self._functions[event_id] = function
                entry = {
                    "specversion": "1.0",
                    "id": event_id,
                    "type": "run",
                    "source": "test",
                    "time": "2026-01-01T00:00:00+00:00",
                    "subject": f"{stream}:{key}",
                    "sequence": f"{sequence:020}",
                    "data": "0",
                }
                pipeline.xadd(f"zzol:{{{stream}:0}}", entry)
            self._count(len(functions))
            pipeline.execute()

    def handle(self, client, event):
        self._functions[str(event.event_id)](client)

    def observe(self, fact):
        if isinstance(fact, ConsumerHandled):
            self._count(-fact.applied - fact.rejected)
        elif isinstance(fact, ConsumerDeadLettered):
            self._count(-1)

    def wait(self):
        self.wait_until(lambda: self._unfinished == 0)
        self._functions.clear()

    def wait_until(self, condition):
        deadline = time.monotonic() + MAX_WAIT
        while not condition():
            assert time.monotonic() < deadline, "the consumers haven't finished"
            resolved(self._pause(0.001))

    def _count(self, change):
        with self._lock:
            self._unfinished += change


def driver_errors(driver):
    return importlib.import_module("asyncmy.errors" if driver == "asyncmy" else driver.replace("mysqldb", "MySQLdb"))


class SqlAlchemyApplication:
    """An engine and a started relay. With an async driver, use it only inside ``call``."""

    consumers_share_pool = True

    def __init__(self, url, driver, setup, make_relay, redis_client):
        self.setup = setup
        self.errors = (DBAPIError, driver_errors(driver).Error)
        self.is_async = driver in ("aiomysql", "asyncmy")
        self.consumers = Consumers(redis_client, asyncio.sleep if self.is_async else time.sleep)
        self.runner = asyncio.Runner()
        create = create_async_engine if self.is_async else create_engine
        engine = create(url.set(drivername=f"mysql+{driver}"), pool_size=_POOL_SIZE, max_overflow=0, **setup.arguments)
        if setup.on_connect:
            event.listen(getattr(engine, "sync_engine", engine), "connect", self._on_connect)
        self.engine = engine.execution_options(**setup.execution_options) if setup.execution_options else engine
        streams = [Stream(name="room", durable=True), *(Stream(name=name, groups=True) for name in CONSUMERS.values())]
        self.relay = make_relay(self.engine, streams, start=False, observers=[self.consumers.observe], **SETTINGS)
        for sharing, name in CONSUMERS.items():
            declare = self.relay.consumer(name, stream=name, max_attempts=1, own_transaction="own" in sharing)
            declare(self._handle_async if self.is_async else self._handle)

    def call(self, function):
        """Call ``function`` while the relay runs."""

        async def call_async():
            try:
                async with self.relay:
                    await greenlet_spawn(function)
            finally:
                await self.engine.dispose()

        with self.runner:
            if self.is_async:
                self.runner.run(call_async())
                return
            try:
                with self.relay:
                    function()
            finally:
                self.engine.dispose()

    @contextmanager
    def transaction(self, interface, level=None):
        """Commit at the end of the block. ``level`` is an isolation level for SQLAlchemy's execution option."""
        default = self.setup.arguments.get("isolation_level")
        is_autocommit = (level or default) == "AUTOCOMMIT"
        options = {"isolation_level": level} if level else {}
        if interface == "Core" and not self.is_async:
            with self.relay.begin(self.engine.execution_options(**options)) as connection:
                yield _Client(self, connection, is_autocommit)
            return
        session = AsyncSession(self.engine) if self.is_async else Session(self.engine)
        with getattr(session, "sync_session", session) as sync_session, sync_session.begin():
            sync_session.connection(execution_options=options)
            yield _Client(self, session, is_autocommit)

    @contextmanager
    def connections(self):
        """Check out the whole pool, and yield the driver's connections."""
        pool = self.engine.pool

        def has_all_connections():
            # A consumer would return its connections by itself, but only after a second.
            for keeper in kept_connections._open.copy():
                keeper.return_all()
            return pool.checkedout() == 0

        self.consumers.wait_until(has_all_connections)
        with ExitStack() as stack:
            drivers = []
            for _ in range(_POOL_SIZE):
                pooled = pool.connect()
                stack.callback(pooled.close)
                drivers.append(pooled.driver_connection)
            yield drivers

    def snapshot(self, channel):
        reading = self.relay.snapshot(channel, lambda session: session.scalar(text("SELECT COUNT(*) FROM numbers")))
        return resolved(reading) if self.is_async else self.runner.run(reading)

    def _on_connect(self, connection, record):
        cursor = connection.cursor()
        cursor.execute(self.setup.on_connect)
        cursor.close()

    def _handle(self, session, event):
        self.consumers.handle(_Client(self, session, is_handler=True), event)

    async def _handle_async(self, session, event):
        await session.run_sync(lambda _: self._handle(session, event))


class _Client:
    """A transaction on a ``Session``, an ``AsyncSession`` or a ``Connection``."""

    is_django = False

    def __init__(self, application, target, is_autocommit=False, *, is_handler=False):
        self.is_autocommit = is_autocommit
        self.is_handler = is_handler
        self.errors = application.errors
        self._application = application
        self._target = target
        self._sync = getattr(target, "sync_session", target)

    @property
    def driver(self):
        connection = self._sync.connection() if isinstance(self._sync, Session) else self._sync
        return connection.connection.driver_connection

    def execute(self, sql):
        result = self._sync.execute(text(sql.replace(":", r"\:")))
        if result.returns_rows:
            return [tuple(row) for row in result]
        return {"rowcount": result.rowcount, "lastrowid": result.lastrowid}

    def add(self):
        if not isinstance(self._sync, Session):
            return self._sync.execute(insert(_Parent).values(amount=5)).inserted_primary_key[0]
        row = _Parent(amount=5)
        self._sync.add(row)
        self._sync.flush()
        return row.id

    def nested(self):
        return self._sync.begin_nested()

    @contextmanager
    def stream(self, sql):
        with self._sync.execute(text(sql), execution_options={"yield_per": 2}) as result:
            yield iter(result)

    def call(self, name, /, *arguments, **keywords):
        relay = self._application.relay
        if name == "snapshot":
            return self._application.snapshot(*arguments)
        if name == "position" or not self._application.is_async:
            return getattr(relay, name)(self._sync, *arguments, **keywords)
        return resolved(getattr(relay, f"a{name}")(self._target, *arguments, **keywords))
