"""Lets a test and the server of its ``ChannelsLiveServerTestCase``, which is another process, share their streams."""

from __future__ import annotations

import hmac
import inspect
import sys
import traceback
from typing import Any


def live_server_id() -> str | None:
    """A random name of the running live server, or None. It is the same in that process and in the test's.

    Both derive it from what ``multiprocessing`` passes on with every start method.
    """
    server_class = _server_class()
    if server_class is None:
        return None
    import multiprocessing

    for process in (multiprocessing.current_process(), *multiprocessing.active_children()):
        if isinstance(process, server_class):
            return hmac.new(process.authkey, process.name.encode(), "sha256").hexdigest()
    return None


def is_starting_live_server() -> bool:
    """Whether this thread is inside the ``start()`` of a live server. A fork hook has no other way to tell."""
    server_class = _server_class()
    if server_class is None:
        return False
    starts = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_code.co_name == "start")
    return any(isinstance(frame.f_locals.get("self"), server_class) for frame in starts)


def _server_class() -> Any:
    # Importing Daphne would install Twisted's reactor.
    return getattr(sys.modules.get("daphne.testing"), "DaphneProcess", None)
