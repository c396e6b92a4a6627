"""docs/running/monitoring.md explains this file."""

from ddtrace.trace import TraceFilter, tracer

from zzol_relay.tracing import is_internal_call


class WithoutPolling(TraceFilter):
    def process_trace(self, trace):
        # While a span is open, this may be a partial flush of your own trace.
        is_polling = is_internal_call() and tracer.current_span() is None
        return None if is_polling else trace


tracer.configure(trace_processors=[WithoutPolling()])
