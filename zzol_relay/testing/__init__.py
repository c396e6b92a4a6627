"""Test helpers for your application: see what it recorded, publish by hand, run its consumers, and let time pass.

``zzol_relay.testing.plugin`` has pytest fixtures with a private database, a private Redis, a relay and players. The
rest works without pytest.

To read the code, begin with ``recorded`` and ``publishing``. ``consuming``, ``timers`` and ``plugin`` build
on them. ``players`` serves your application, ``clock`` copes with freezegun, and ``sql`` has the statements.
"""

from zzol_relay.base.early.lazy_adapters import add_arguments, add_names
from zzol_relay.testing.consuming import run_consumers
from zzol_relay.testing.publishing import publish_uncommitted_for_tests, run_relay_once, stream_entries
from zzol_relay.testing.recorded import RecordedEvents, recorded_events
from zzol_relay.testing.timers import pass_time

__all__ = [
    "RecordedEvents",
    "pass_time",
    "publish_uncommitted_for_tests",
    "recorded_events",
    "run_consumers",
    "run_relay_once",
    "stream_entries",
]

add_names(__name__, "fake_broker", FakeBroker="Use zzol_relay.embedded.RedisServer.")  # compat
add_arguments(  # compat
    RecordedEvents,
    "matching",
    "events.matching",
    when=lambda *args, **fields: not fields.keys().isdisjoint(("stream", "aggregate_type", "aggregate_id")),
)
