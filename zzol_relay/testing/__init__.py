"""For the tests of your application: see what it recorded, and publish by hand.

``zzol_relay.testing.plugin`` has pytest fixtures with a private database, a private Redis and a relay. The rest works
without pytest.

To read the code, begin with ``recorded`` and ``publishing``. ``plugin`` builds on them.
"""

from zzol_relay.testing.publishing import publish_uncommitted_for_tests, run_relay_once, stream_entries
from zzol_relay.testing.recorded import RecordedEvents, recorded_events

__all__ = [
    "RecordedEvents",
    "publish_uncommitted_for_tests",
    "recorded_events",
    "run_relay_once",
    "stream_entries",
]
