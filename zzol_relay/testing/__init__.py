"""Test helpers for your application: inspect recorded events, publish on demand, run consumers and advance time.

``zzol_relay.testing.plugin`` provides pytest fixtures for a private database, a private Redis, a relay and players
(simulated users). The other helpers work without pytest.

To read the code, begin with ``recorded`` and ``publishing``, on which ``consuming``, ``timers`` and ``plugin`` build.
``players`` serves your application, ``own_relay`` resets its relay, ``clock`` has the test clock, ``redis``
cleans up Redis, and ``sql`` contains the queries.
"""

from zzol_relay.testing.consuming import run_consumers
from zzol_relay.testing.publishing import publish_uncommitted_for_tests, run_relay_once, stream_entries
from zzol_relay.testing.recorded import RecordedEvents, ScheduledEvent, recorded_events
from zzol_relay.testing.timers import pass_time, set_time

__all__ = [
    "RecordedEvents",
    "ScheduledEvent",
    "pass_time",
    "publish_uncommitted_for_tests",
    "recorded_events",
    "run_consumers",
    "run_relay_once",
    "set_time",
    "stream_entries",
]
