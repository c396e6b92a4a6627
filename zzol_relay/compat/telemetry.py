"""The old names of telemetry events."""

from zzol_relay.core.telemetry import TelemetryEvent as Fact

__all__ = ["Fact"]
