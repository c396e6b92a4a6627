"""The names and arguments of early releases, and their adapters in ``compat``. ``docs/old-names.md`` explains them.

You need not read this file to understand the others. It imports nothing of ``compat``.
"""

from zzol_relay.core.lazy_adapters import add_names

__all__ = ["attach"]


def attach() -> None:
    """``import zzol_relay`` calls this once."""
    _operator_tools()


def _operator_tools() -> None:
    add_names("zzol_relay", "telemetry", Fact="Use TelemetryEvent.")
