"""Sentry's and OpenTelemetry's real instrumentation, for one test at a time. Nothing leaves the process."""

from contextlib import ExitStack, contextmanager, nullcontext
from unittest.mock import patch

from sqlalchemy import event

TRACERS = ("Sentry", "OpenTelemetry")


def tracing(name, engine=None):
    """Trace the block, and yield a function that returns the spans so far, as text. ``name`` may be None.

    Enter the block before anything connects. OpenTelemetry needs the application's ``engine``, unless it uses Django.
    """
    if name is None:
        return nullcontext()
    return _sentry() if name == "Sentry" else _opentelemetry(getattr(engine, "sync_engine", engine))


@contextmanager
def _sentry():
    import sentry_sdk
    from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration

    spans = []

    class Collect(sentry_sdk.transport.Transport):
        def capture_envelope(self, envelope):
            spans.extend(item.get_bytes().decode() for item in envelope.items if item.type == "span")

    def spans_so_far():
        sentry_sdk.flush()
        return "\n".join(spans)

    with ExitStack() as stack:
        # Sentry adds its listeners once per process and never removes them, so do both in its place.
        with patch("sentry_sdk.integrations.sqlalchemy.listen") as listen:
            SqlalchemyIntegration.setup_once()
            for call in listen.call_args_list:
                event.listen(*call.args)
                stack.callback(event.remove, *call.args)
            sentry_sdk.init(
                dsn="",
                transport=Collect(),
                spotlight=False,
                traces_sample_rate=1.0,
                default_integrations=False,
                integrations=[SqlalchemyIntegration()],
            )
        stack.callback(sentry_sdk.get_global_scope().set_client, None)
        stack.callback(sentry_sdk.get_client().close)
        yield spans_so_far


@contextmanager
def _opentelemetry(engine):
    """Trace the driver too, which wraps its connections, and add a comment to each of SQLAlchemy's statements."""
    from opentelemetry.instrumentation.pymysql import PyMySQLInstrumentor
    from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with ExitStack() as stack:
        PyMySQLInstrumentor().instrument(tracer_provider=provider)
        stack.callback(PyMySQLInstrumentor().uninstrument)
        if engine is not None:
            # The instrumentation declares no support for SQLAlchemy 2.1, but works with it.
            options = {"engine": engine, "enable_commenter": True, "skip_dep_check": True}
            SQLAlchemyInstrumentor().instrument(tracer_provider=provider, **options)
            stack.callback(SQLAlchemyInstrumentor().uninstrument)
        yield lambda: "\n".join(str(dict(span.attributes)) for span in exporter.get_finished_spans())
