"""docs/running/monitoring.md explains this file."""

from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, Sampler

from zzol_relay.tracing import is_internal_call


class WithoutPolling(Sampler):
    def __init__(self, sampler):
        self.sampler = sampler

    def should_sample(self, *args, **kwargs):
        sampler = ALWAYS_OFF if is_internal_call() else self.sampler
        return sampler.should_sample(*args, **kwargs)

    def get_description(self):
        return f"WithoutPolling({self.sampler.get_description()})"
