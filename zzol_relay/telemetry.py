"""The telemetry events that a relay passes to your ``observers=[...]``."""

from zzol_relay.base.telemetry import *  # noqa: F403
from zzol_relay.base.telemetry import __all__ as __all__
