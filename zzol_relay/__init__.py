"""zzol_relay publishes events recorded in your database transactions to Redis Streams, right after they commit.

Start reading at ``outbox``, the core of the library. Every other feature is a sibling package with its own SQL, Lua
scripts and design note. All features build on ``base``, and ``app`` assembles them into a ``Relay``. ``DESIGN.md``
traces one event through the code and has a map of the packages.

The names in ``names`` are imported on first use, because ``django.setup()`` and ``zzol-relay --help`` need no relay.
"""

from zzol_relay.base import signals as _signals  # noqa: F401 - as PID 1, a command needs it before the slow imports

# isort: split
# Code that we load later needs these two, and they cannot be imported once Python is exiting.
import concurrent.futures.process
import concurrent.futures.thread  # noqa: F401
from types import ModuleType
from typing import TYPE_CHECKING

from zzol_relay import projections as _projections  # noqa: F401 - makes it an attribute of this package
from zzol_relay import telemetry as telemetry
from zzol_relay import tracing as tracing
from zzol_relay.base.config.settings import Settings, Stream
from zzol_relay.base.database.audit import AuditEntry
from zzol_relay.base.database.row_status import Status
from zzol_relay.base.deployment.pauses import Pause
from zzol_relay.base.errors import (
    BrokerError,
    BrokerUnavailableError,
    ConfigurationError,
    DeadLetterError,
    EmbeddedServiceError,
    EventError,
    ForbiddenTransitionError,
    GiveUp,
    GuardBusyError,
    InvalidEventError,
    PausedError,
    PayloadTooLargeError,
    PublishUncertainError,
    RecordingError,
    RejectedError,
    RelayError,
    RequestError,
    RequestTimeoutError,
    ReshardError,
    SchemaError,
    SequenceError,
    TooManyRequestsError,
    UnknownStreamError,
)
from zzol_relay.base.events.event import Event
from zzol_relay.base.events.inbound_event import InboundEvent
from zzol_relay.base.lazy_names import load_on_first_use
from zzol_relay.base.redis.entry import Entry
from zzol_relay.base.redis.keys import stream_keys
from zzol_relay.base.retry_policy import RetryLater
from zzol_relay.base.telemetry import Observer, TelemetryEvent
from zzol_relay.consumers.dead_letter import ConsumerDeadLetter
from zzol_relay.consumers.state_machine import StateMachine
from zzol_relay.consumers.transactions import guarded_session as _guarded_session  # noqa: F401 - like _sessions below
from zzol_relay.dead_letters.filters import DeadLetterFilter, ErrorGroup
from zzol_relay.hub.position import Position
from zzol_relay.outbox import sessions as _sessions  # noqa: F401 - adds listeners, which cannot wait for a Relay
from zzol_relay.outbox.records import OutboxRecord
from zzol_relay.version import __version__

if TYPE_CHECKING:
    from zzol_relay.names import *  # noqa: F403

# ruff: noqa: F405
__all__ = [
    "AuditEntry",
    "Backlog",
    "BrokerError",
    "BrokerUnavailableError",
    "ConfigurationError",
    "ConsumerDeadLetter",
    "DeadLetterError",
    "DeadLetterFilter",
    "DirectEvent",
    "EmbeddedServiceError",
    "Entry",
    "ErrorGroup",
    "Event",
    "EventError",
    "EventHistory",
    "Finding",
    "ForbiddenTransitionError",
    "GiveUp",
    "GuardBusyError",
    "Health",
    "InboundEvent",
    "InvalidEventError",
    "Listener",
    "Observer",
    "OutboxRecord",
    "Pause",
    "PausedError",
    "PayloadTooLargeError",
    "Position",
    "PublishUncertainError",
    "RecordingError",
    "RejectedError",
    "Relay",
    "RelayError",
    "RelayStatus",
    "Republished",
    "RequestError",
    "RequestTimeoutError",
    "ReshardError",
    "Retry",
    "RetryLater",
    "SchemaError",
    "SequenceError",
    "Settings",
    "StateMachine",
    "Status",
    "Stream",
    "Subscription",
    "SubscriptionState",
    "TelemetryEvent",
    "TooManyRequestsError",
    "UndoneEvent",
    "UnknownStreamError",
    "__version__",
    "migrate",
    "stream_keys",
]


def _names(name: str) -> ModuleType | None:
    # Importing ``names`` also makes ``migrations`` an attribute of this package.
    if name not in (*__all__, "migrations"):
        return None
    import zzol_relay.names as names

    return names


load_on_first_use(__name__, _names)
