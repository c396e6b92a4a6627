"""An idle relay creates no spans, and the application's code stays traced.

Tracers patch libraries for good, so each case is a process. A tracer's script defines ``spans()``, which returns the
text of each span so far.
"""

from importlib.metadata import version

import pytest
from packaging.version import Version

from tests.support.databases import ON_ONE_DATABASE
from tests.support.node import installed
from tests.support.pages import Page
from zzol_relay import migrate

PROVIDER = """
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_ON

exporter = InMemorySpanExporter()
provider = TracerProvider(sampler={sampler})
provider.add_span_processor(SimpleSpanProcessor(exporter))
start_span = provider.get_tracer("test").start_as_current_span

def spans():
    return [span.attributes.get("db.statement", span.name) for span in exporter.get_finished_spans()]
"""
INSTRUMENTATIONS = """
from opentelemetry.instrumentation.pymysql import PyMySQLInstrumentor
from opentelemetry.instrumentation.redis import RedisInstrumentor

PyMySQLInstrumentor().instrument(tracer_provider=provider)
RedisInstrumentor().instrument(tracer_provider=provider)
"""
OWN_INSTRUMENTATION = """
import sqlalchemy

@sqlalchemy.event.listens_for(sqlalchemy.Engine, "before_cursor_execute")
def trace_statement(connection, cursor, statement, *rest):
    provider.get_tracer("test").start_span(statement).end()
"""
# Older instrumentations cannot be suppressed, so they need the default sampler.
CAN_BE_SUPPRESSED = Version(version("opentelemetry-instrumentation-redis")) >= Version("0.60b1")
OPENTELEMETRY = PROVIDER.format(sampler="ALWAYS_ON" if CAN_BE_SUPPRESSED else None) + INSTRUMENTATIONS
SAMPLER = (
    Page("reference/special-setups.md").programs["sampler.py"]
    + PROVIDER.format(sampler="WithoutPolling(ALWAYS_ON)")
    + OWN_INSTRUMENTATION
)
SENTRY = """
import logging, sentry_sdk
from sentry_sdk.integrations.django import DjangoIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.redis import RedisIntegration
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sentry_sdk.traces import start_span

items = []

class InMemory(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        items.extend(envelope.items)

sentry_sdk.init(
    transport=InMemory(),
    traces_sampler=lambda context: 1.0,
    auto_enabling_integrations=False,
    integrations=[
        DjangoIntegration(), LoggingIntegration(event_level=logging.ERROR), RedisIntegration(), SqlalchemyIntegration()
    ],
)

def spans():
    sentry_sdk.flush()
    return [span["name"] for item in items if item.type == "span" for span in item.payload.json["items"]]
"""
DATADOG = (
    Page("reference/special-setups.md").programs["datadog_filter.py"]
    + """
import ddtrace

resources = []

class InMemory(TraceFilter):
    def process_trace(self, trace):
        resources.extend(span.resource for span in trace)

tracer.configure(trace_processors=[WithoutPolling(), InMemory()])
ddtrace.patch(asyncio=True, futures=True, pymysql=True, redis=True)
start_span = tracer.trace

def spans():
    return list(resources)
"""
)
ERRORS_REACH_SENTRY = """
from zzol_relay.base.untraced import untraced

with untraced():
    logging.getLogger("zzol_relay.database").error("in a poll")
sentry_sdk.flush()
errors = [item.payload.json["logentry"]["message"] for item in items if item.type == "event"]
assert "in a poll" in errors, errors
assert any("dead letter" in error for error in errors), errors
"""

COMMON = """
import asyncio, os
from sqlalchemy import create_engine, text
from zzol_relay import DeadLetterFilter, Relay, Stream
from zzol_relay.base.telemetry import ConsumerDeadLettered, LoopSucceeded
from zzol_relay.consumers import runner

runner._REPLAY_POLL_SECONDS = 0.1
engine = create_engine(os.environ["DATABASE_URL"])
options = {"redis_url": os.environ["REDIS_URL"], "heartbeat_interval": 0.5, "max_attempts": 1}
consumers = []
dead = []
rounds = []

def query(name):
    with engine.connect() as connection:
        connection.execute(text(f"SELECT '{name}'"))

def handle(consumer):
    query(f"{consumer} replay" if consumer in dead else consumer)
    if consumer not in dead:
        raise ValueError
"""
SYNC_ENGINE = """
relay = Relay(engine, [Stream(name="room", groups=True)], **options)
consumers = ["sync"]

@relay.consumer("sync", stream="room")
def on_thread(session, event):
    handle("sync")
"""
ASYNC_ENGINE = """
from sqlalchemy.ext.asyncio import create_async_engine

async_engine = create_async_engine(engine.url.set(drivername="mysql+aiomysql"))
relay = Relay(async_engine, [Stream(name="room", groups=True)], **options)
consumers = ["async"]

@relay.consumer("async", stream="room")
async def on_loop(session, event):
    handle("async")
"""
DJANGO = """
import django, pymysql
from django.conf import settings

pymysql.install_as_MySQLdb()
url = engine.url
login = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password or "", "HOST": url.host, "PORT": url.port}
settings.configure(
    INSTALLED_APPS=["zzol_relay.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.mysql", **login}},
    ZZOL_RELAY={"streams": {"room": {"groups": True}}, **options},
)
django.setup()
from zzol_relay.app.internals import process_of
from zzol_relay.django.consumers import consumer, declared
from zzol_relay.django.relays import new_relay

consumers = ["django"]
consumer("django", stream="room")(lambda event: handle("django"))
relay = new_relay(worker=True)
process_of(relay).consumers.declare(declared["django"][1])
"""
SCENARIO = """
def observe(event):
    if isinstance(event, LoopSucceeded):
        rounds.append(event.loop)
    if isinstance(event, ConsumerDeadLettered):
        query("observer")
        dead.append(event.consumer)

async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.02)

def are_traced(names):
    return {f"SELECT '{name}'" for name in names} <= set(spans())

async def main():
    relay.observe(observe)
    subscription = relay.subscribe("room", lambda stream, entries: query("listener"))
    projection = relay.projection(
        "count", stream="room", state=int, apply=lambda state, entry: (1, None), on_change=lambda _: query("change")
    )
    # Threads and tasks inherit this span, as they do when a request starts the relay.
    with start_span("start"):
        await relay.__aenter__()
    async with subscription, projection, relay.hub("room", tokens=None, anonymous=True):
        await until(lambda: "heartbeat" in rounds)
        before = len(spans())
        rounds.clear()
        await until(lambda: rounds.count("heartbeat") >= 3 and {"hub", "loss-check", "probe"} <= set(rounds))
        assert not spans()[before:], spans()[before:]

        with relay.begin(engine) as connection:
            relay.record(connection, "room:A", "created", {})
        query("application")
        await until(lambda: are_traced(["application", "listener", "change", "observer", *consumers]))
        await until(lambda: len(dead) == len(consumers))
        relay.consumer_dead_letters.replay(DeadLetterFilter())
        await until(lambda: are_traced(f"{name} replay" for name in consumers))
    await relay.__aexit__(None, None, None)

asyncio.run(main())
"""
PROGRAMS = {
    "opentelemetry": OPENTELEMETRY + COMMON + SYNC_ENGINE + SCENARIO,
    "sentry with asyncio": SENTRY + COMMON + ASYNC_ENGINE + SCENARIO + ERRORS_REACH_SENTRY,
    "sentry with django": SENTRY + COMMON + DJANGO + SCENARIO + ERRORS_REACH_SENTRY,
}


@pytest.mark.release
@ON_ONE_DATABASE
@pytest.mark.parametrize("name", PROGRAMS)
def test_only_the_application_is_traced(name, run_child, engine, database_url, redis_server):
    migrate(engine)
    child = run_child(PROGRAMS[name], DATABASE_URL=database_url, REDIS_URL=redis_server.url)
    assert child.wait(60) == 0, child.errors


@pytest.fixture
def run_with_datadog(run_child, tmp_path):
    prelude = f"import sys; sys.path.append({str(installed('python-datadog'))!r})\n" + DATADOG
    without_agent = {
        "DD_TRACE_AGENT_URL": f"unix://{tmp_path}/agent",
        "DD_INSTRUMENTATION_TELEMETRY_ENABLED": "false",
        "DD_REMOTE_CONFIGURATION_ENABLED": "false",
        "DD_CRASHTRACKING_ENABLED": "false",
    }

    def run(program, **env):
        child = run_child(prelude + program, **env, **without_agent)
        assert child.wait(60) == 0, child.errors

    return run


@pytest.mark.release
@ON_ONE_DATABASE
def test_the_datadog_filter_of_the_manual(run_with_datadog, engine, database_url, redis_server):
    migrate(engine)
    run_with_datadog(COMMON + SYNC_ENGINE + SCENARIO, DATABASE_URL=database_url, REDIS_URL=redis_server.url)


@pytest.mark.release
def test_the_datadog_filter_keeps_a_span_that_ends_during_a_poll_of_its_trace(run_with_datadog):
    run_with_datadog("""
import contextvars
from zzol_relay.base.untraced import untraced

with start_span("start"):
    inherited = tracer.current_trace_context()
tracer.context_provider.activate(inherited)
other_task = contextvars.copy_context()
with untraced(), start_span("poll"):
    other_task.run(lambda: start_span("handler").finish())
assert spans() == ["start", "handler"], spans()
""")


@pytest.mark.extended
@pytest.mark.parametrize(
    "tracer",
    [SAMPLER, PROVIDER.format(sampler=None) + INSTRUMENTATIONS + OWN_INSTRUMENTATION],
    ids=["the sampler of the manual", "the default sampler"],
)
def test_an_instrumentation_that_ignores_suppression(tracer, run_child, sqlite_url):
    program = """
import sys
from zzol_relay.base.database.connections.connection import Database
from zzol_relay.base.config.settings import Settings

engine = sqlalchemy.create_engine(sys.argv[1])
Database(engine, Settings()).now()
with engine.connect() as connection:
    connection.exec_driver_sql("SELECT 1")
print(spans())
"""
    assert run_child(tracer + program, sqlite_url).output() == ["['SELECT 1']"]


@pytest.mark.extended
def test_no_tracer_is_imported(run_child):
    program = """
    import sys
    from zzol_relay.base.untraced import untraced
    from zzol_relay.tracing import is_internal_call

    with untraced():
        print(is_internal_call())
    print(is_internal_call())
    print([name for name in ("sentry_sdk", "opentelemetry.instrumentation") if name in sys.modules])
    """
    assert run_child(program).output() == ["True", "False", "[]"]


def test_redis_pipelines_are_not_traced(run_child, redis_server):
    program = """
import redis, sys
from zzol_relay.base.redis.connections.sync_client import connect

for client in connect(sys.argv[1], timeout=30), redis.Redis.from_url(sys.argv[1]):
    print(client.pipeline(transaction=False).ping().execute(), len(spans()))
"""
    assert run_child(OPENTELEMETRY + program, redis_server.url).output() == ["[True] 0", "[True] 1"]
