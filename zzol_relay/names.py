"""The public names that need most of the library. ``zzol_relay`` imports this module lazily on first use."""

from zzol_relay.app import Relay
from zzol_relay.migrations import migrate
from zzol_relay.operations.diagnosis import Finding
from zzol_relay.operations.event_history import DirectEvent, EventHistory
from zzol_relay.operations.process_health import Health, RelayStatus
from zzol_relay.operations.republish import Republished
from zzol_relay.operations.results import Backlog, Retry, UndoneEvent
from zzol_relay.subscriptions.shard import SubscriptionState
from zzol_relay.subscriptions.subscription import Listener, Subscription

__all__ = [
    "Backlog",
    "DirectEvent",
    "EventHistory",
    "Finding",
    "Health",
    "Listener",
    "Relay",
    "RelayStatus",
    "Republished",
    "Retry",
    "Subscription",
    "SubscriptionState",
    "UndoneEvent",
    "migrate",
]
