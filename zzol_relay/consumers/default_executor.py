"""Size the default executor of an event loop that the relay owns.

asyncio's own has six threads on two cores, so calls that use ``asyncio.to_thread`` would time out in its queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from zzol_relay.base.background.executors import own_default_executor
from zzol_relay.base.config.settings import Settings
from zzol_relay.consumers.consumer import Consumer


def size_default_executor(loop: asyncio.AbstractEventLoop, consumers: Iterable[Consumer], settings: Settings) -> None:
    """Let every call, handler and callback that can run at once have a thread. Threads start only on demand."""
    # The second term covers a task's callbacks and a consumer's replays.
    counts = [(each.concurrency or 0) + each.override(settings).consumer_concurrency for each in consumers]
    own_default_executor(loop, sum(counts))
